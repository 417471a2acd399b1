//! Results of reading a file, kept for as long as the file is unchanged.

use std::{
    collections::BTreeMap,
    fs::Metadata,
    path::{Path, PathBuf},
};

use parking_lot::Mutex;

use crate::files::FileStamp;

/// One value for each path, with the stamp of the file that it was read from.
#[derive(Debug)]
pub struct FileCache<T>(Mutex<BTreeMap<PathBuf, (FileStamp, T)>>);

impl<T> Default for FileCache<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Clone> FileCache<T> {
    /// `metadata` must be from before `read`, so that a write in between is noticed the next time.
    /// An error is not kept.
    pub fn get_or_read<E>(
        &self,
        path: &Path,
        metadata: &Metadata,
        read: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, E> {
        let stamp = FileStamp::from_metadata(metadata);
        if let Some((_, value)) = self.0.lock().get(path).filter(|(cached, _)| *cached == stamp) {
            return Ok(value.clone());
        }

        let value = read()?;
        self.0.lock().insert(path.to_owned(), (stamp, value.clone()));
        Ok(value)
    }

    pub fn clear(&self) {
        self.0.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_file_is_read_again_only_after_a_change_or_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("package.zip");
        let cache = FileCache::default();
        let get =
            |read: Result<u8, ()>| cache.get_or_read(&path, &path.metadata().unwrap(), || read);

        fs::write(&path, "old").unwrap();
        assert_eq!([get(Err(())), get(Ok(1)), get(Ok(2))], [Err(()), Ok(1), Ok(1)]);
        fs::write(&path, "newer").unwrap();
        assert_eq!(get(Ok(3)), Ok(3));
    }
}
