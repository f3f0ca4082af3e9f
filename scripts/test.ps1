<#
.SYNOPSIS
Run the tests.

.DESCRIPTION
usage: test.ps1 [--full] [pytest arguments]

The default is the quick suite. Without a path or -k, it leaves out the files that are listed in
testkit\slow-tests.txt. --full adds browsers, third-party clients, the commands in the manuals and
the long simulations. Paths are relative to the repository's root.

$env:TEST_WORKERS is the number of test processes. The default is 4, because tests of real nodes
spend much of their time waiting. 0 runs all tests in one process, which --pdb and -s require.

.EXAMPLE
.\scripts\test.ps1 queue-py -k recovery
#>
. (Join-Path $PSScriptRoot 'lib.ps1')

$testkit = Join-Path $Root 'testkit'
$suite = 'quick'
$requirements = $ServiceRequirements + (Join-Path $testkit 'requirements.txt')
if ($args -contains '--full') {
    $suite = 'full'
    $requirements += Join-Path $testkit 'requirements-full.txt'
}
Initialize-Environment -Files $requirements
Push-Location -LiteralPath $Root
try {
    # The tests start hundreds of nodes. Without cached bytecode, each would compile its service again.
    Remove-Item -Path Env:PYTHONDONTWRITEBYTECODE -ErrorAction SilentlyContinue
    $workers = if ($env:TEST_WORKERS) { $env:TEST_WORKERS } else { '4' }
    $arguments = @('-m', 'pytest', '-q', '--durations=15', '--durations-min=1')
    $arguments += @('-n', $workers, '--dist', 'loadfile', '--no-loadscope-reorder')
    $arguments += @('--max-worker-restart=0', '-p', 'testkit.hangs', '--hypothesis-profile=ci')
    $arguments += @('-p', 'testkit.ordering', '-p', 'testkit.gc_pauses', '-p', 'testkit.selection', "--suite=$suite", '--skip-slow')
    $arguments += @($args | Where-Object { $_ -ne '--full' })
    & $VenvPython @arguments
    $exitCode = $LASTEXITCODE
}
finally {
    Pop-Location
}
exit $exitCode
