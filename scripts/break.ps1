<#
.SYNOPSIS
Inject a fault into a cluster that start.ps1 started, and print what to watch for.

.DESCRIPTION
usage: break.ps1 lock|queue|cache|secure partition|pause|kill|slow|heal [NODE] [MS]

The partition and slow faults require proxies between the nodes. If the cluster was started without -Classroom, the
first such fault restarts it behind proxies. Its data is kept.

.PARAMETER Service
The cluster: lock, queue, cache or secure.

.PARAMETER Fault
partition cuts a node off from its peers, pause suspends it, kill terminates it without warning, and slow delays its
messages. heal undoes all of these.

.PARAMETER Node
For the lock manager, node1 to node3 or leader. For the other services, nodeA to nodeC. Without a node, heal applies
to all nodes.

.PARAMETER Ms
The delay in milliseconds for the slow fault. Default: 100.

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

Invoke-Helper -File 'faults.py' -Arguments (@($Service, $Fault, $Node, $Ms) + $args)
exit $LASTEXITCODE
