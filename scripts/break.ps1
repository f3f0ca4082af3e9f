<#
.SYNOPSIS
Break a cluster that start.ps1 started, and say what to watch for and where.

.DESCRIPTION
usage: break.ps1 lock|queue|cache|secure partition|pause|kill|slow|heal [NODE] [MS]

partition and slow need proxies between the nodes. A cluster that was started without -Classroom is restarted
behind them the first time; its data stays.

.PARAMETER Service
The cluster: lock, queue, cache or secure.

.PARAMETER Fault
partition cuts a node off from the others, pause freezes it, kill ends it without warning, slow delays its
messages, heal undoes all of that.

.PARAMETER Node
node1 to node3 or leader for the lock manager, else nodeA to nodeC. heal without a node heals all.

.PARAMETER Ms
For slow: the delay in milliseconds (100).

.EXAMPLE
.\scripts\break.ps1 lock partition node1

.EXAMPLE
.\scripts\break.ps1 lock heal
#>
param(
    [ArgumentCompleter({
            param($Command, $Parameter, $Word)
            'lock', 'queue', 'cache', 'secure' | Where-Object { $_ -like "$Word*" }
        })]
    [string]$Service,
    [ArgumentCompleter({
            param($Command, $Parameter, $Word)
            'partition', 'pause', 'kill', 'slow', 'heal' | Where-Object { $_ -like "$Word*" }
        })]
    [string]$Fault,
    [ArgumentCompleter({
            param($Command, $Parameter, $Word, $Ast, $Bound)
            $names = 'nodeA', 'nodeB', 'nodeC'
            if ($Bound['Service'] -eq 'lock') { $names = 'node1', 'node2', 'node3', 'leader' }
            if ($Bound['Service'] -eq 'secure') { $names = 'nodeA', 'nodeB' }
            $names | Where-Object { $_ -like "$Word*" }
        })]
    [string]$Node,
    [string]$Ms
)
. (Join-Path $PSScriptRoot 'lib.ps1')

Invoke-Helper -File 'faults.py' -Words (@($Service, $Fault, $Node, $Ms) + $args)
exit $LASTEXITCODE
