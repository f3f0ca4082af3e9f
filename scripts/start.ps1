<#
.SYNOPSIS
Start one cluster or all four in the background, wait until every node is ready, and print the URLs.

.DESCRIPTION
usage: start.ps1 [all|lock|queue|cache|secure] [-Classroom]

The first run creates .venv and installs the services' dependencies. Nodes that are already running are left alone.

$env:PYTHON is the interpreter with which .venv is created. $env:PORT_BASE is the first HTTP port (default: 8000).
$env:START_TIMEOUT is the number of seconds to wait for the nodes (default: 60).

.PARAMETER Service
The cluster: all (the default), lock, queue, cache or secure.

.PARAMETER Classroom
Run in slow motion and log every step (see docs\classroom.md). --classroom is also accepted.

.EXAMPLE
.\scripts\start.ps1
Start all four clusters.

.EXAMPLE
$env:PORT_BASE = 18000; .\scripts\start.ps1 lock
Start the lock manager on different ports.
#>
param(
    [ArgumentCompleter({
            param($Command, $Parameter, $Word)
            'all', 'lock', 'queue', 'cache', 'secure' | Where-Object { $_ -like "$Word*" }
        })]
    [string]$Service = 'all',
    [switch]$Classroom
)
. (Join-Path $PSScriptRoot 'lib.ps1')

$arguments = @($Service) + $args
$option = ''
if ($Classroom -or $arguments -contains '--classroom') {
    $option = '--classroom'
}
$arguments = @($arguments | Where-Object { $_ -ne '--classroom' })
if ($arguments.Count -eq 0) {
    $arguments = @('all')
}
$rest = @($arguments | Select-Object -Skip 1)
$Service = Get-ServiceArgument -Script 'start.ps1' -Name $arguments[0] -Rest $rest -Options ' [-Classroom]'
Initialize-Environment -Files @(Get-RequirementsFile -Service $Service)
Invoke-Nodes -Command 'start' -Service $Service -Option $option
exit $LASTEXITCODE
