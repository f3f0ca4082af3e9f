# Run the walkthrough's HTTP commands for demo_clients.py. This script is not meant to be run by hand.
#
# Each line on stdin is an Invoke-WebRequest or curl command. For each command, one line is written to stdout: the HTTP
# status, or "error" if there was no response, followed by the body or the error message. That text is Base64-encoded,
# so that neither line breaks nor the console's code page can corrupt it.
param([int]$TimeoutSeconds)

Set-StrictMode -Version 2.0
$ErrorActionPreference = 'Stop'
$ProgressPreference = 'SilentlyContinue'
$PSNativeCommandUseErrorActionPreference = $false
# Prevent a byte order mark before a body that is piped to curl.
$OutputEncoding = New-Object System.Text.ASCIIEncoding
if ($env:DEMO_ARGUMENT_PASSING) {
    $PSNativeCommandArgumentPassing = $env:DEMO_ARGUMENT_PASSING
}
$PSDefaultParameterValues['Invoke-WebRequest:TimeoutSec'] = $TimeoutSeconds
# All nodes are local, so no proxy may be used. Windows PowerShell bypasses proxies for loopback addresses by itself.
if ($PSVersionTable.PSVersion.Major -gt 5) {
    $PSDefaultParameterValues['Invoke-WebRequest:NoProxy'] = $true
}

function Write-Result {
    param([string]$Status, [string]$Text)
    $encoded = [Convert]::ToBase64String([System.Text.Encoding]::UTF8.GetBytes($Text.Trim()))
    [Console]::Out.WriteLine("$Status $encoded")
}

# Return the body of an error response. PowerShell 7 puts it in ErrorDetails. Windows PowerShell sometimes provides only
# a stream.
function Read-ErrorBody {
    param($ErrorRecord)
    if ($null -ne $ErrorRecord.ErrorDetails -and $ErrorRecord.ErrorDetails.Message) {
        return $ErrorRecord.ErrorDetails.Message
    }
    $response = $ErrorRecord.Exception.Response
    if ($null -eq $response.PSObject.Methods['GetResponseStream']) {
        return ''
    }
    $stream = $response.GetResponseStream()
    if ($stream.CanSeek) {
        $stream.Position = 0
    }
    $reader = New-Object System.IO.StreamReader($stream)
    return $reader.ReadToEnd()
}

function Invoke-WebRequestCommand {
    param([scriptblock]$Command)
    try {
        $response = & $Command
        $content = $response.Content
        if ($content -is [byte[]]) {
            $content = [System.Text.Encoding]::UTF8.GetString($content)
        }
        Write-Result ([int]$response.StatusCode) $content
    }
    catch {
        # Invoke-WebRequest throws for 4xx and 5xx responses, which the walkthrough expects in several steps.
        $property = $_.Exception.PSObject.Properties['Response']
        if ($null -eq $property -or $null -eq $property.Value) {
            throw
        }
        Write-Result ([int]$property.Value.StatusCode) (Read-ErrorBody $_)
    }
}

# Run a curl command that prints the status code on its last line.
function Invoke-CurlCommand {
    param([scriptblock]$Command)
    $ErrorActionPreference = 'Continue' # Windows PowerShell treats output on a redirected stderr as an error.
    $lines = @(& $Command)
    if ($LASTEXITCODE -ne 0) {
        throw "curl exited with code $LASTEXITCODE"
    }
    Write-Result $lines[-1] (@($lines | Select-Object -SkipLast 1) -join "`n")
}

while ($null -ne ($line = [Console]::In.ReadLine())) {
    try {
        if ($line.StartsWith('Invoke-WebRequest')) {
            Invoke-WebRequestCommand ([scriptblock]::Create($line))
        }
        else {
            Invoke-CurlCommand ([scriptblock]::Create($line))
        }
    }
    catch {
        Write-Result 'error' $_.Exception.Message
    }
}
