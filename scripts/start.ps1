<#
.SYNOPSIS
Start one cluster or all four in the background, wait until each node is ready, and say where they are.

.DESCRIPTION
usage: start.ps1 [all|lock|queue|cache|secure] [-Classroom]

Makes .venv and installs what the services need, once. Does nothing for what is running already.
$env:PYTHON chooses the interpreter, $env:PORT_BASE moves the ports (8000), $env:START_TIMEOUT is how many
seconds to wait (60).

.PARAMETER Service
The cluster: all (the default), lock, queue, cache or secure.

.PARAMETER Classroom
In slow motion, with every step in the log (docs\classroom.md). --classroom does the same.

.EXAMPLE
.\scripts\start.ps1
All four, beside each other.

.EXAMPLE
$env:PORT_BASE = 18000; .\scripts\start.ps1 lock
One of them, on other ports.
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

$words = @($Service) + $args
$option = ''
if ($Classroom -or $words -contains '--classroom') {
    $option = '--classroom'
}
$words = @($words | Where-Object { $_ -ne '--classroom' })
if ($words.Count -eq 0) {
    $words = @('all')
}
$rest = @($words | Select-Object -Skip 1)
$Service = Get-ServiceArgument -Script 'start.ps1' -Word $words[0] -Rest $rest -Options ' [-Classroom]'
Initialize-Environment -Files $ServiceRequirements
Invoke-Nodes -Verb 'start' -Service $Service -Option $option
exit $LASTEXITCODE
