<#
.SYNOPSIS
Write part of a protocol yourself, in a copy of the real service.

.DESCRIPTION
usage: lab.ps1 [N [check [--debug] [--no_browser] | export | grade DIRECTORY_OR_ZIP]]

Without arguments, this lists the labs. With a number, it creates the copy in .run\lab-N, which check grades.
For lecturers, export writes a new copy to a ZIP file, and grade grades a directory or a ZIP file of submissions.

.EXAMPLE
.\scripts\lab.ps1 1 check
#>
. (Join-Path $PSScriptRoot 'lib.ps1')

Initialize-Environment -Files ($ServiceRequirements + (Join-Path (Join-Path $Root 'testkit') 'requirements.txt'))
$invocation = "$(Get-Runner) $(Join-Path '.' (Join-Path 'scripts' 'lab.ps1'))".Trim()
# Tab completion ends a directory with a backslash, which would escape the quote that Windows PowerShell adds.
$arguments = @("--called=$invocation", "--called_in=$($PWD.ProviderPath)") + $args | ForEach-Object { "$_" -replace '\\$', '\.' }
$ErrorActionPreference = 'Continue' # Windows PowerShell treats output on a redirected stderr as an error.
Push-Location -LiteralPath $Root
try {
    & $VenvPython -m testkit.labs @arguments
    $exitCode = $LASTEXITCODE
}
finally {
    Pop-Location
}
exit $exitCode
