<#
.SYNOPSIS
A copy of a service with one mistake in it, to be found and mended.

.DESCRIPTION
usage: exercise.ps1 N [-Check|-Solution|-Again] | -Sheet

N is 1 to 30, from easy to hard. -Check runs the tests that must pass again, -Solution tells, -Again throws
the copy away and begins anew. -Sheet prints all exercises for a lecturer. The words work without a dash too.

.EXAMPLE
.\scripts\exercise.ps1 7
#>
param([switch]$Check, [switch]$Solution, [switch]$Again, [switch]$Sheet)
. (Join-Path $PSScriptRoot 'lib.ps1')

Initialize-Environment -Files ($ServiceRequirements + (Join-Path (Join-Path $Root 'testkit') 'requirements.txt'))
$chosen = @($PSBoundParameters.Keys | Where-Object { $PSBoundParameters[$_] })
$called = "$(Get-Runner) $(Join-Path '.' (Join-Path 'scripts' 'exercise.ps1'))".Trim()
$ErrorActionPreference = 'Continue' # Windows PowerShell takes a redirected stderr for errors
Push-Location -LiteralPath $Root
try {
    $words = @('-m', 'testkit.exercise', "--called=$called") + @($args + $chosen | ForEach-Object { "$_".ToLowerInvariant() })
    & $VenvPython @words
    $code = $LASTEXITCODE
}
finally {
    Pop-Location
}
exit $code
