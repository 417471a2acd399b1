//! Reads what an executable or library needs to start. Only little-endian ELF64, as on all machines
//! that DolphinDB runs on.

use std::io::{Read, Seek, SeekFrom};

/// `PT_LOAD`: a segment that the kernel maps.
pub(super) const LOADED: u32 = 1;
/// `PT_DYNAMIC`: the dynamic section.
pub(super) const DYNAMIC: u32 = 2;
/// `PT_INTERP`: the dynamic loader's path.
const INTERPRETER: u32 = 3;

/// `DT_STRTAB` and `DT_STRSZ`: the address and size of the dynamic string table.
pub(super) const NAMES: u64 = 5;
pub(super) const NAMES_LENGTH: u64 = 10;

/// The string table of the largest executable is a few megabytes.
const READ_MAX: u64 = 64 << 20;

/// The prefix of glibc symbol versions.
const C_LIBRARY: &[u8] = b"GLIBC_2.";

/// A program header.
#[derive(Debug, Clone, Copy)]
struct Segment {
    kind: u32,
    offset: u64,
    address: u64,
    length: u64,
}

/// Reads the path of an executable's dynamic loader; `None` if it needs none.
pub(crate) fn read_interpreter(file: &mut (impl Read + Seek)) -> Option<String> {
    let segments = read_segments(file)?;
    let path = segments.iter().find(|segment| segment.kind == INTERPRETER)?;
    let path = read_range(file, path.offset, path.length)?;
    let path = path.split(|byte| *byte == 0).next().unwrap_or_default();
    String::from_utf8(path.to_vec()).ok()
}

/// Reads the dynamic string table, of NUL-terminated names. It includes the needed libraries and
/// their symbol versions.
pub(crate) fn read_dynstr(file: &mut (impl Read + Seek)) -> Option<Vec<u8>> {
    let segments = read_segments(file)?;
    let dynamic = segments.iter().find(|segment| segment.kind == DYNAMIC)?;
    let dynamic = read_range(file, dynamic.offset, dynamic.length)?;
    // Each entry is an 8-byte tag and an 8-byte value.
    let value = |tag: u64| {
        let mut entries = dynamic.chunks_exact(16);
        entries.find(|entry| u64_at(entry, 0) == Some(tag)).and_then(|entry| u64_at(entry, 8))
    };
    let (address, length) = (value(NAMES)?, value(NAMES_LENGTH)?);
    // Translate the table's virtual address through the loaded segment that contains it.
    let file_offset =
        segments.iter().filter(|segment| segment.kind == LOADED).find_map(|segment| {
            let relative =
                address.checked_sub(segment.address).filter(|offset| *offset < segment.length)?;
            segment.offset.checked_add(relative)
        });
    read_range(file, file_offset?, length)
}

/// Reads the processor that an ELF file is for.
pub(crate) fn read_machine(file: &mut (impl Read + Seek)) -> Option<u16> {
    let head = read_range(file, 0, 20).filter(|head| head.starts_with(b"\x7fELF"))?;
    Some(u16::from_le_bytes(*head.last_chunk()?))
}

/// Whether the file has all the segments that the loader maps.
pub(crate) fn is_complete(file: &mut (impl Read + Seek)) -> bool {
    let length = file.seek(SeekFrom::End(0)).unwrap_or(0);
    let is_inside =
        |it: &Segment| it.kind != LOADED || it.offset.saturating_add(it.length) <= length;
    read_segments(file).is_some_and(|segments| segments.iter().all(is_inside))
}

/// Finds the newest glibc version in a dynamic string table: 28 for 2.28.
pub(crate) fn required_glibc_minor(names: &[u8]) -> Option<u32> {
    let versions = names.split(|byte| *byte == 0).filter_map(|name| name.strip_prefix(C_LIBRARY));
    versions.filter_map(leading_number).max()
}

/// Reads the number that some text begins with.
pub(crate) fn leading_number(text: &[u8]) -> Option<u32> {
    let digits = text.split(|byte| !byte.is_ascii_digit()).next()?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// Reads the program headers of a 64-bit little-endian ELF file. The numbers are the sizes and
/// field offsets of `Elf64_Ehdr` and `Elf64_Phdr`.
fn read_segments(file: &mut (impl Read + Seek)) -> Option<Vec<Segment>> {
    let head = read_range(file, 0, 64)?;
    if head.get(..6)? != b"\x7fELF\x02\x01" {
        return None;
    }

    let u16_at =
        |offset: usize| Some(u16::from_le_bytes(head.get(offset..offset + 2)?.try_into().ok()?));
    let table_offset = u64_at(&head, 32)?;
    let entry_size = u64::from(u16_at(54)?);
    let count = u64::from(u16_at(56)?);
    let mut segments = Vec::new();
    for index in 0..count {
        let entry = read_range(file, table_offset.checked_add(index * entry_size)?, 56)?;
        segments.push(Segment {
            kind: u32::from_le_bytes(entry.get(..4)?.try_into().ok()?),
            offset: u64_at(&entry, 8)?,
            address: u64_at(&entry, 16)?,
            length: u64_at(&entry, 32)?,
        });
    }
    Some(segments)
}

/// Reads a byte range of a file; `None` if it is not all there.
fn read_range(file: &mut (impl Read + Seek), offset: u64, length: u64) -> Option<Vec<u8>> {
    file.seek(SeekFrom::Start(offset)).ok()?;
    let mut bytes = Vec::new();
    file.take(length.min(READ_MAX)).read_to_end(&mut bytes).ok()?;
    (bytes.len() as u64 == length).then_some(bytes)
}

fn u64_at(bytes: &[u8], offset: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(offset..offset + 8)?.try_into().ok()?))
}
