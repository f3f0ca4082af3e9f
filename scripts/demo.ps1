<#
.SYNOPSIS
Run the walkthrough and check every response.

.DESCRIPTION
usage: demo.ps1 [all|lock|queue|cache|secure] [-Stay]

Requests are sent with Invoke-WebRequest, or with curl where the certificate is self-signed. Clusters that are not
running are started first and stopped at the end. The script exits with 1 at the first unexpected response.

.PARAMETER Service
The cluster: all (the default), lock, queue, cache or secure.

.PARAMETER Stay
Afterward, generate load until Ctrl-C, so that the dashboards have something to show.

.EXAMPLE
.\scripts\demo.ps1 queue
#>
param(
    [ArgumentCompleter({
            param($Command, $Parameter, $Word)
            'all', 'lock', 'queue', 'cache', 'secure' | Where-Object { $_ -like "$Word*" }
        })]
    [string]$Service = 'all',
    [switch]$Stay
)
. (Join-Path $PSScriptRoot 'lib.ps1')

$Service = Get-ServiceArgument -Script 'demo.ps1' -Name $Service -Rest $args -Options ' [-Stay]'
Initialize-Environment -Files @(Get-RequirementsFile -Service $Service)
$option = if ($Stay) { '--stay' } else { '' }
try {
    # demo.py runs the requests in a child PowerShell, which must behave like this one.
    $env:DEMO_POWERSHELL = Join-Path $PSHOME $PowerShellName
    $env:DEMO_ARGUMENT_PASSING = Get-Variable -Name PSNativeCommandArgumentPassing -ValueOnly -ErrorAction Ignore
    Invoke-Helper -File 'demo.py' -Arguments @($Service, $option)
}
finally {
    Remove-Item -Path @('Env:DEMO_POWERSHELL', 'Env:DEMO_ARGUMENT_PASSING') -ErrorAction Ignore
}
exit $LASTEXITCODE
