//! Executables for packages in tests.

/// The smallest whole executable for this processor, with `payload` at its end. It cannot run.
pub fn executable(payload: &[u8]) -> Vec<u8> {
    let machine = if cfg!(target_arch = "aarch64") { 183 } else { 62 };
    let mut file = b"\x7fELF\x02\x01\x01".to_vec();
    file.resize(64 + 56, 0);
    // Its type, its processor, and the offset, size and number of its program headers.
    (file[16], file[18], file[32], file[54], file[56]) = (2, machine, 64, 56, 1);
    file.extend(payload);
    file
}
