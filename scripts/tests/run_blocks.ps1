# Run the code blocks listed in a JSON file, each from the repository root, and write their output to another JSON file.
# usage: run_blocks.ps1 Legacy|Standard BLOCKS_FILE RESULTS_FILE
param([string]$ArgumentPassing, [string]$BlocksFile, [string]$ResultsFile)

$ErrorActionPreference = 'Stop'
$ProgressPreference = 'SilentlyContinue'
$PSNativeCommandArgumentPassing = $ArgumentPassing
$PSNativeCommandUseErrorActionPreference = $true # Treat a nonzero exit code as an error.

# The manuals start scripts with `powershell -ExecutionPolicy Bypass -File`. This function runs them in the current
# session instead, so that they use the argument passing mode under test.
function powershell {
    if ("$($args[0..2])" -ne '-ExecutionPolicy Bypass -File') {
        throw "unexpected command: powershell $args"
    }
    $scriptArguments = @($args | Select-Object -Skip 4)
    & $args[3] @scriptArguments
    if ($LASTEXITCODE -ne 0) {
        throw "$($args[3]) exited with code $LASTEXITCODE"
    }
}

$startDirectory = Get-Location
$portBase = $env:PORT_BASE
$results = @{}
foreach ($block in (Get-Content -Raw -LiteralPath $BlocksFile | ConvertFrom-Json)) {
    $failure = $null
    $output = ''
    try {
        $output = & ([scriptblock]::Create($block.text)) 6>&1 | Out-String -Width 1000
    }
    catch {
        $failure = "$_"
    }
    $results[$block.location] = @{ output = $output; error = $failure }
    Set-Location $startDirectory
    $env:PORT_BASE = $portBase
}
ConvertTo-Json $results -Depth 5 | Set-Content -LiteralPath $ResultsFile -Encoding utf8
