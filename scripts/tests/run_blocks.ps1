# Play the blocks of a JSON file one after the other, each from the top of this copy, and write what they printed.
# usage: player.ps1 Legacy|Standard BLOCKS ANSWERS
param([string]$Passing, [string]$Blocks, [string]$Answers)

$ErrorActionPreference = 'Stop'
$ProgressPreference = 'SilentlyContinue'
$PSNativeCommandArgumentPassing = $Passing
$PSNativeCommandUseErrorActionPreference = $true # a program's exit code is looked at

# The manuals start scripts by `powershell -ExecutionPolicy Bypass -File`; here they run in this very shell, so that
# they pass arguments in the way that is being tried.
function powershell {
    if ("$($args[0..2])" -ne '-ExecutionPolicy Bypass -File') {
        throw "powershell $args"
    }
    $rest = @($args | Select-Object -Skip 4)
    & $args[3] @rest
    if ($LASTEXITCODE -ne 0) {
        throw "exit code $LASTEXITCODE of $($args[3])"
    }
}

$top = Get-Location
$base = $env:PORT_BASE
$played = @{}
foreach ($block in (Get-Content -Raw -LiteralPath $Blocks | ConvertFrom-Json)) {
    $failure = $null
    $printed = ''
    try {
        $printed = & ([scriptblock]::Create($block.text)) 6>&1 | Out-String -Width 1000
    }
    catch {
        $failure = "$_"
    }
    $played[$block.place] = @{ printed = $printed; failure = $failure }
    Set-Location $top
    $env:PORT_BASE = $base
}
ConvertTo-Json $played -Depth 5 | Set-Content -LiteralPath $Answers -Encoding utf8
