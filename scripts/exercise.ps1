<#
.SYNOPSIS
Create a copy of a service with one bug for you to find and fix.

.DESCRIPTION
usage: exercise.ps1 N [-Check|-Solution|-Again] | -Sheet

N is from 1 (easy) to 30 (hard). -Check runs the tests that your fix must pass. -Solution shows the solution.
-Again discards the copy and starts over. -Sheet prints all exercises for a lecturer. The dash is optional.

.EXAMPLE
.\scripts\exercise.ps1 7
#>
param([switch]$Check, [switch]$Solution, [switch]$Again, [switch]$Sheet)
. (Join-Path $PSScriptRoot 'lib.ps1')

Initialize-Environment -Files ($ServiceRequirements + (Join-Path (Join-Path $Root 'testkit') 'requirements.txt'))
$switches = @($PSBoundParameters.Keys | Where-Object { $PSBoundParameters[$_] })
$invocation = "$(Get-Runner) $(Join-Path '.' (Join-Path 'scripts' 'exercise.ps1'))".Trim()
$ErrorActionPreference = 'Continue' # Windows PowerShell treats output on a redirected stderr as an error.
Push-Location -LiteralPath $Root
try {
    $arguments = @('-m', 'testkit.exercise', "--called=$invocation") + @($args + $switches | ForEach-Object { "$_".ToLowerInvariant() })
    & $VenvPython @arguments
    $exitCode = $LASTEXITCODE
}
finally {
    Pop-Location
}
exit $exitCode
