// Exits with an error on a CPU below x86-64-v2, where the program would die of SIGILL.
//
// This cannot be part of `main`, because RocksDB's static initializers run earlier. They and all
// Rust code are compiled for x86-64-v2, and only this file for any x86-64 CPU.

#include <cpuid.h>
#include <stdio.h>
#include <unistd.h>

// The features of x86-64-v2 in CPUID leaf 1. Every CPU that has them also has the last one, LAHF.
#define X86_64_V2 (bit_SSE3 | bit_SSSE3 | bit_SSE4_1 | bit_SSE4_2 | bit_POPCNT | bit_CMPXCHG16B)

// 101 is the earliest priority that is not reserved for the toolchain.
__attribute__((constructor(101))) static void check_cpu(void) {
    unsigned int eax, ebx, ecx, edx;
    __cpuid(1, eax, ebx, ecx, edx);
    if ((ecx & X86_64_V2) != X86_64_V2) {
        fputs("error: unsupported CPU: quorate requires x86-64-v2 (SSE4.2 and POPCNT); in a "
              "virtual machine, set the CPU type to `host`, or to Nehalem or newer\n",
              stderr);
        _exit(1);
    }
}
