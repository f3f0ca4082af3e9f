# Functions and variables shared by the PowerShell scripts in this directory. lib.sh is the bash equivalent.
# This file must work in both Windows PowerShell 5.1 and PowerShell 7.

Set-StrictMode -Version 2.0
$ErrorActionPreference = 'Stop'
$ProgressPreference = 'SilentlyContinue'
# These scripts check exit codes themselves, so override any setting from the user's profile.
$PSNativeCommandUseErrorActionPreference = $false

$OnWindows = $env:OS -eq 'Windows_NT'
$PowerShellName = if ($PSVersionTable.PSVersion.Major -gt 5) { 'pwsh' } else { 'powershell' }
$Scripts = $PSScriptRoot
$Root = Split-Path -Parent $Scripts
$Venv = Join-Path $Root '.venv'
$VenvPython = Join-Path $Venv 'bin/python'
if ($OnWindows) {
    $VenvPython = Join-Path $Venv 'Scripts\python.exe'
}
$ServiceNames = @('lock', 'queue', 'cache', 'secure')
$ServiceRequirements = @('distributed-lock-py', 'queue-py', 'cache-py', 'secure-app-py') | ForEach-Object {
    Join-Path (Join-Path $Root $_) 'requirements.txt'
}

# Return the requirements files of one service, or of 'all'.
function Get-RequirementsFile {
    param([string]$Service)
    0..($ServiceNames.Count - 1) | Where-Object { $Service -in 'all', $ServiceNames[$_] } | ForEach-Object {
        $ServiceRequirements[$_]
    }
}

# Print an error message and exit with $Code.
function Stop-WithError {
    param([string]$Message, [int]$Code = 1)
    [Console]::Error.WriteLine("error: $Message")
    exit $Code
}

# Return the service name from the command line in lowercase. For invalid arguments, print the usage and exit with 2.
function Get-ServiceArgument {
    param([string]$Script, [string]$Name, [object[]]$Rest, [string]$Options = '')
    $usage = "usage: $Script [all|$($ServiceNames -join '|')]$Options"
    $arguments = @($Name) + $Rest
    if (@('-h', '-help', '--help') -contains $arguments[-1]) {
        Write-Host $usage
        Write-Host "For details, run: Get-Help $(Join-Path '.' (Join-Path 'scripts' $Script))"
        exit 0
    }
    if ((@('all') + $ServiceNames) -notcontains $Name) {
        [Console]::Error.WriteLine("error: unknown service `"$Name`"")
    }
    elseif ($arguments.Count -eq 1) {
        return $Name.ToLowerInvariant()
    }
    [Console]::Error.WriteLine($usage)
    exit 2
}

# Return the prefix that suggested commands need. If this script was started with -ExecutionPolicy Bypass, the system
# probably forbids running scripts directly, so the other scripts must be started in the same way.
function Get-Runner {
    if ((Get-ExecutionPolicy -Scope Process) -ne 'Bypass') {
        return ''
    }
    return "$PowerShellName -ExecutionPolicy Bypass -File"
}

# Run Python code with a candidate interpreter. Return the output lines, or nothing if the interpreter cannot be run.
# The code must not contain double quotes, because Windows PowerShell strips them from arguments.
function Invoke-Candidate {
    param([string[]]$Command, [string]$Code)
    $ErrorActionPreference = 'Continue'
    try {
        $program = $Command[0]
        $rest = @($Command | Select-Object -Skip 1)
        return @(& $program @rest -c $Code 2>$null)
    }
    catch {
        return @()
    }
}

# Return a command that starts any Python from 3.8.
function Find-AnyPython {
    $code = 'import sys; sys.path.pop(0); import json; print(sys.version_info >= (3, 8)); print(json.dumps(sys.executable))'
    $candidates = @('python'), @('python3'), @('py', '-3')
    if ($env:PYTHON) {
        $candidates = @(, @($env:PYTHON)) + $candidates
    }
    foreach ($candidate in $candidates) {
        # Inside the checkout, pyenv starts no Python if it lacks the one in .python-version.
        foreach ($directory in '.', [IO.Path]::GetTempPath()) {
            Push-Location -LiteralPath $directory
            $output = @(Invoke-Candidate -Command $candidate -Code $code)
            Pop-Location
            if ($output -contains 'True') {
                return $output[-1] | ConvertFrom-Json
            }
        }
    }
    foreach ($uv in 'uv', (Join-Path $HOME '.local/bin/uv')) {
        if (Get-Command $uv -ErrorAction SilentlyContinue) {
            [Console]::Error.WriteLine('Found no Python 3.8 or newer. Getting one through uv.')
            return $uv, 'run', '--no-project', '--python', '>=3.8', 'python'
        }
    }
    $remedy = if ($OnWindows) { 'winget install --id Python.Python.3.15' } else { 'curl -LsSf https://astral.sh/uv/install.sh | sh' }
    Stop-WithError ('Python 3.8 or newer is required, but none was found. Run this command, and then try again in a new terminal:' +
        [Environment]::NewLine + "  $remedy")
}

# Return the path of an interpreter that is recent enough and can create virtual environments. interpreter.py finds or
# installs it.
function Find-Python {
    $command = @(Find-AnyPython) + (Join-Path $Scripts 'interpreter.py'), '--json'
    $arguments = @($command | Select-Object -Skip 1)
    $ErrorActionPreference = 'Continue' # Windows PowerShell treats output on a redirected stderr as an error.
    $output = @(& $command[0] @arguments)
    if ($LASTEXITCODE -ne 0) {
        exit $LASTEXITCODE
    }
    return $output[-1] | ConvertFrom-Json
}

# Return the interpreter of .venv. If that is too old or does not run, return the result of Find-Python.
# The name must not start with Get-, because PowerShell would call that function in place of a missing `python`.
function Select-Python {
    $ErrorActionPreference = 'Continue' # Windows PowerShell treats output on a redirected stderr as an error.
    try {
        & $VenvPython (Join-Path $Scripts 'interpreter.py') --check 2>&1 | Out-Null
        $isUsable = $LASTEXITCODE -eq 0
    }
    catch {
        $isUsable = $false
    }
    if ($isUsable) {
        return $VenvPython
    }
    return Find-Python
}

# Create .venv and install the requirements files. This returns quickly if the environment is up to date.
function Initialize-Environment {
    param([string[]]$Files)
    $python = Select-Python
    $ErrorActionPreference = 'Continue' # Windows PowerShell treats output on a redirected stderr as an error.
    & $python (Join-Path $Scripts 'environment.py') $Venv @Files
    if ($LASTEXITCODE -ne 0) {
        exit $LASTEXITCODE
    }
}

# Run a Python script from this directory, omitting empty arguments. The exit code is left in $LASTEXITCODE.
function Invoke-Helper {
    param([string]$File, [string[]]$Arguments)
    $nonEmpty = @($Arguments | Where-Object { $_ })
    $python = Select-Python
    $ErrorActionPreference = 'Continue' # Windows PowerShell treats output on a redirected stderr as an error.
    & $python (Join-Path $Scripts $File) @nonEmpty "--ps1=$(Get-Runner)"
}

# Start, stop or list the clusters of this checkout.
function Invoke-Nodes {
    param([string]$Command, [string]$Service, [string]$Option = '')
    Invoke-Helper -File 'clusters.py' -Arguments @($Command, $Service, $Option)
}
