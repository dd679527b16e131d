//! Limits the freed memory that glibc's allocator keeps for a gateway.
//!
//! By default, it gives each of Tokio's threads its own heap, and puts blocks of up to 32 MiB there. Every
//! heap grows with the bodies that its thread handles, and together they can take twice what docs/gateway.md
//! allows.

use std::{env, ffi::c_int};

use nix::libc;

const MIB: c_int = 1 << 20;

/// A parameter of `mallopt`, with the two ways in which a user can set it.
struct Parameter {
    id: c_int,
    value: c_int,
    variable: &'static str,
    tunable: &'static str,
}

const PARAMETERS: [Parameter; 3] = [
    // All threads share two heaps. Each thread still has its own cache of small blocks.
    Parameter {
        id: libc::M_ARENA_MAX,
        value: 2,
        variable: "MALLOC_ARENA_MAX",
        tunable: "glibc.malloc.arena_max",
    },
    // No heap grows for a larger block. It gets its own mapping, which is slower, so records of 1 MiB stay
    // below this size.
    Parameter {
        id: libc::M_MMAP_THRESHOLD,
        value: 2 * MIB,
        variable: "MALLOC_MMAP_THRESHOLD_",
        tunable: "glibc.malloc.mmap_threshold",
    },
    // Once `M_MMAP_THRESHOLD` is set, a heap would otherwise shrink whenever 128 KiB at its end are free.
    Parameter {
        id: libc::M_TRIM_THRESHOLD,
        value: 4 * MIB,
        variable: "MALLOC_TRIM_THRESHOLD_",
        tunable: "glibc.malloc.trim_threshold",
    },
];

/// Sets each parameter that the user has not set. Call it before the process starts a thread.
pub fn limit() {
    let tunables = env::var("GLIBC_TUNABLES").unwrap_or_default();
    for parameter in PARAMETERS {
        let variable = env::var_os(parameter.variable).unwrap_or_default();
        if variable.is_empty() && !tunables.contains(parameter.tunable) {
            #[expect(unsafe_code, reason = "neither nix nor rustix wraps mallopt")]
            // SAFETY: `mallopt` takes two integers, and no other thread allocates yet.
            unsafe {
                libc::mallopt(parameter.id, parameter.value);
            }
        }
    }
}
