//! Reads the headers of executables and libraries. Only little-endian ELF64, as on all machines
//! that DolphinDB runs on.

use std::fs::File;

use object::{
    LittleEndian as LE, ReadCache, ReadRef,
    elf::{self, FileHeader64, Machine, ProgramHeader64},
    read::elf::{Dyn, FileHeader, ProgramHeader},
};

fn header<'a>(data: impl ReadRef<'a>) -> Option<&'a FileHeader64<LE>> {
    FileHeader64::parse(data).ok().filter(|header| header.is_little_endian())
}

fn segments<'a>(data: impl ReadRef<'a>) -> Option<&'a [ProgramHeader64<LE>]> {
    header(data)?.program_headers(LE, data).ok()
}

fn mapped(segments: &[ProgramHeader64<LE>]) -> impl Iterator<Item = &ProgramHeader64<LE>> {
    segments.iter().filter(|segment| segment.p_type(LE) == elf::PT_LOAD)
}

/// The offset at which the last mapped segment ends.
fn mapped_end(segments: &[ProgramHeader64<LE>]) -> Option<u64> {
    mapped(segments).map(|it| it.p_offset(LE).saturating_add(it.p_filesz(LE))).max()
}

/// The processor of a file that begins with `head`.
pub(super) fn machine(head: &[u8]) -> Option<Machine> {
    Some(header(head)?.e_machine(LE))
}

/// The least size of a program that begins with `head`; `None` if it is no program.
pub(super) fn declared_size(head: &[u8]) -> Option<u64> {
    let header = header(head).filter(|header| header.e_phnum(LE) > 0)?;
    let table_end = |offset: u64, count: u16, entry_size: u16| {
        offset.saturating_add(u64::from(count) * u64::from(entry_size))
    };
    let program_headers = table_end(header.e_phoff(LE), header.e_phnum(LE), header.e_phentsize(LE));
    let section_headers = table_end(header.e_shoff(LE), header.e_shnum(LE), header.e_shentsize(LE));
    // `patchelf` may move the program headers to the end of the file.
    let contents = segments(head).and_then(mapped_end).unwrap_or_default();
    Some(program_headers.max(section_headers).max(contents))
}

/// Whether it is an ELF file that ends before the last segment that a loader maps.
pub fn is_truncated(file: File) -> bool {
    let data = &ReadCache::new(file);
    let end = segments(data).and_then(mapped_end);
    end.zip(data.len().ok()).is_some_and(|(end, size)| end > size)
}

/// The path of an executable's dynamic loader; `None` if it needs none.
pub fn read_interpreter(file: File) -> Option<String> {
    let data = &ReadCache::new(file);
    let path = segments(data)?.iter().find_map(|it| it.interpreter(LE, data).ok()?)?;
    String::from_utf8(path.to_vec()).ok()
}

/// The libraries that a file needs, and its own name as a library.
pub fn read_library_names(file: File) -> Option<Vec<String>> {
    let data = &ReadCache::new(file);
    let segments = segments(data)?;
    let entries = segments.iter().find_map(|it| it.dynamic(LE, data).ok()?)?;

    let address = entries.iter().find(|it| it.d_tag(LE) == elf::DT_STRTAB)?.d_val(LE);
    let strings = mapped(segments).find_map(|segment| {
        let offset = address.checked_sub(segment.p_vaddr(LE))?;
        segment.p_offset(LE).checked_add(offset).filter(|_| offset < segment.p_filesz(LE))
    })?;

    let size = data.len().ok()?;
    let names =
        entries.iter().filter(|it| [elf::DT_NEEDED, elf::DT_SONAME].contains(&it.d_tag(LE)));
    let read_name = |offset: u64| {
        let name = data.read_bytes_at_until(strings.checked_add(offset)?..size, 0).ok()?;
        String::from_utf8(name.to_vec()).ok()
    };
    Some(names.filter_map(|entry| read_name(entry.d_val(LE))).collect())
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    fn file_with(bytes: &[u8]) -> File {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).unwrap();
        file
    }

    #[test]
    fn a_program_of_this_machine_is_read_and_every_cut_is_noticed() {
        let program = std::fs::read("/bin/sh").unwrap();
        assert!(read_interpreter(file_with(&program)).unwrap().starts_with("/lib"));
        assert!(read_library_names(file_with(&program)).unwrap().contains(&"libc.so.6".to_owned()));
        assert_eq!(declared_size(&program[..4096]), Some(program.len() as u64));
        assert!(!is_truncated(file_with(&program)));
        assert!(is_truncated(file_with(&program[..program.len() / 2])));

        for other in [&b""[..], b"#!/bin/sh\n", &program[..63]] {
            assert_eq!((declared_size(other), read_interpreter(file_with(other))), (None, None));
        }
    }
}
