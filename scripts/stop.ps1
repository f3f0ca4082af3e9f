<#
.SYNOPSIS
Stop the nodes that start.ps1 started.

.DESCRIPTION
usage: stop.ps1 [all|lock|queue|cache|secure]

Each node receives Ctrl-C and shuts down gracefully. Its data is kept in .run\<service>\data.

.PARAMETER Service
The cluster: all (the default), lock, queue, cache or secure.

.EXAMPLE
.\scripts\stop.ps1 lock
#>
param(
    [ArgumentCompleter({
            param($Command, $Parameter, $Word)
            'all', 'lock', 'queue', 'cache', 'secure' | Where-Object { $_ -like "$Word*" }
        })]
    [string]$Service = 'all'
)
. (Join-Path $PSScriptRoot 'lib.ps1')

$Service = Get-ServiceArgument -Script 'stop.ps1' -Name $Service -Rest $args
Invoke-Nodes -Command 'stop' -Service $Service
exit $LASTEXITCODE
