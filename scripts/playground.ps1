<#
.SYNOPSIS
Drive the protocols by clicking in a browser.

.DESCRIPTION
usage: playground.ps1 [-Port N]

The playground listens only on 127.0.0.1. Port 0 selects any free port. Press Ctrl-C to stop it.

.EXAMPLE
.\scripts\playground.ps1
#>
. (Join-Path $PSScriptRoot 'lib.ps1')

Initialize-Environment -Files $ServiceRequirements
$ErrorActionPreference = 'Continue' # Windows PowerShell treats output on a redirected stderr as an error.
Push-Location -LiteralPath $Root
try {
    $arguments = @('-m', 'testkit.playground') + @($args | ForEach-Object { "$_" -replace '^-port$', '--port' })
    & $VenvPython @arguments
    $exitCode = $LASTEXITCODE
}
finally {
    Pop-Location
}
exit $exitCode
