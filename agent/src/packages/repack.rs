//! An unpacked package as a zip in the vendor's layout, for an upgrade script that unpacks it
//! itself.

use std::{
    fs::File,
    io::{self, BufWriter, Write},
    path::Path,
};

use zip::{ZipWriter, write::SimpleFileOptions};

use crate::{
    files::{
        Attributes, BLOCK, Disk, Error, FileKind, IoControl, OwnerPolicy, TreeEntry, decode_path,
    },
    packages::StagedPackage,
};

/// The fastest compression: the host is down meanwhile.
const LEVEL: i64 = 1;

/// Larger files need the zip64 format.
const ZIP32_BYTES_MAX: u64 = 3 << 30;

impl StagedPackage {
    /// Writes the staged package into a zip that must not exist yet. The zip is not fsynced,
    /// because each run of the upgrade script gets a new one.
    pub fn repack(
        &self,
        disk: &dyn Disk,
        control: &IoControl,
        to: &Path,
        attributes: &Attributes,
    ) -> Result<(), Error> {
        let write_error = |e: io::Error| Error::with_context("write", to)(e);
        let file = disk.create_file(to, 0o600).map_err(Error::with_context("create", to))?;
        let mut zip = ZipWriter::new(BufWriter::new(&file));
        let mut buffer = vec![0; BLOCK];

        for entry in &self.entries {
            let Some(name) = entry.relative_path() else { continue };
            start_entry(&mut zip, entry, &name.to_string_lossy()).map_err(write_error)?;
            if !matches!(entry.kind, FileKind::File { .. }) {
                continue;
            }

            let path = self.root.join(name);
            let source = disk.open_read(&path).map_err(Error::with_context("open", &path))?;
            loop {
                let count = disk
                    .read(&source, &path, &mut buffer)
                    .map_err(Error::with_context("read", &path))?;
                let Some(bytes) = buffer.get(..count).filter(|it| !it.is_empty()) else { break };
                zip.write_all(bytes).map_err(write_error)?;
                control.advance(bytes.len() as u64)?;
            }
        }

        zip.finish()
            .map_err(io::Error::from)
            .and_then(|mut writer| writer.flush())
            .map_err(write_error)?;
        disk.set_file_attributes(&file, to, attributes, OwnerPolicy::WhereAllowed)
            .map_err(Error::with_context("set owner and mode of", to))
    }
}

fn start_entry(
    zip: &mut ZipWriter<BufWriter<&File>>,
    entry: &TreeEntry,
    name: &str,
) -> io::Result<()> {
    let options = SimpleFileOptions::default().unix_permissions(entry.attributes.mode);
    Ok(match &entry.kind {
        FileKind::Folder => zip.add_directory(name, options),
        FileKind::File { size, .. } => {
            let options =
                options.compression_level(Some(LEVEL)).large_file(*size > ZIP32_BYTES_MAX);
            zip.start_file(name, options)
        }
        FileKind::Link { target } => {
            zip.add_symlink(name, decode_path(target).unwrap_or_default().display(), options)
        }
        FileKind::Special => Ok(()),
    }?)
}
