//! The smallest shared library that a loader accepts. Host agents let their loader judge plugins.

const HEADER_BYTES: u64 = 64;
const SEGMENT_BYTES: u64 = 56;
const SYMBOL_BYTES: u64 = 24;

/// A library without code that depends on the libraries `needed`. `payload` follows what is mapped.
pub fn shared_library(needed: &[&str], payload: &[u8]) -> Vec<u8> {
    let symbols = HEADER_BYTES + 3 * SEGMENT_BYTES;
    let dynamic = symbols + SYMBOL_BYTES;
    let strings = dynamic + 16 * (needed.len() as u64 + 5);

    // DT_NEEDED for each; then DT_STRTAB, DT_STRSZ, DT_SYMTAB, DT_SYMENT and DT_NULL.
    let mut names = vec![0];
    let mut entries = Vec::new();
    for name in needed {
        entries.extend([1, names.len() as u64]);
        names.extend(name.bytes().chain([0]));
    }
    entries.extend([5, strings, 10, names.len() as u64, 6, symbols, 11, SYMBOL_BYTES, 0, 0]);

    let machine: u64 = if cfg!(target_arch = "aarch64") { 183 } else { 62 };
    let mut words = vec![
        u64::from_le_bytes(*b"\x7fELF\x02\x01\x01\0"),
        0,
        // ET_DYN, the processor and the format's version.
        3 | (machine << 16) | (1 << 32),
        0,
        HEADER_BYTES,
        0,
        (HEADER_BYTES << 32) | (SEGMENT_BYTES << 48),
        3,
    ];
    // PT_LOAD, PT_DYNAMIC and PT_GNU_STACK, all readable and writable.
    for (kind, offset, bytes, alignment) in [
        (1, 0, strings + names.len() as u64, 1 << 16),
        (2, dynamic, strings - dynamic, 8),
        (0x6474_e551, 0, 0, 16),
    ] {
        words.extend([kind | (6 << 32), offset, offset, offset, bytes, bytes, alignment]);
    }
    words.extend([0; 3].into_iter().chain(entries));

    words
        .into_iter()
        .flat_map(u64::to_le_bytes)
        .chain(names)
        .chain(payload.iter().copied())
        .collect()
}
