<#
.SYNOPSIS
A copy of a service with one mistake in it, to be found and mended.

.DESCRIPTION
usage: exercise.ps1 N [--check|--solution|--again] | --sheet

N is 1 to 30, from easy to hard. --check runs the tests that must pass again, --solution tells, --again throws
the copy away and begins anew. --sheet prints all exercises for a lecturer.

.EXAMPLE
.\scripts\exercise.ps1 7
#>
. (Join-Path $PSScriptRoot 'lib.ps1')

Initialize-Environment -Files ($ServiceRequirements + (Join-Path (Join-Path $Root 'testkit') 'requirements.txt'))
$called = "$(Get-Runner) $(Join-Path '.' (Join-Path 'scripts' 'exercise.ps1'))".Trim()
$ErrorActionPreference = 'Continue' # Windows PowerShell takes a redirected stderr for errors
Push-Location -LiteralPath $Root
try {
    $words = @('-m', 'testkit.exercise', "--called=$called") + $args
    & $VenvPython @words
    $code = $LASTEXITCODE
}
finally {
    Pop-Location
}
exit $code
