/* A replacement for bcryptprimitives.dll, which Wine 8 lacks.
 *
 * Rust's standard library gets its random bytes from ProcessPrng, so `cryptography` cannot be
 * imported without that function. install.sh builds this file.
 */
#include <windows.h>
#include <ntsecapi.h>

__declspec(dllexport) BOOL WINAPI ProcessPrng(PBYTE data, SIZE_T size)
{
    while (size > 0) {
        /* RtlGenRandom takes a 32-bit length. */
        ULONG length = size > MAXLONG ? MAXLONG : (ULONG)size;
        if (!RtlGenRandom(data, length))
            return FALSE;
        data += length;
        size -= length;
    }
    return TRUE;
}
