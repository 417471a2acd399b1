//! Packages as large as the vendor's, in place of the simulated server's small ones.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;

use anyhow::Context;
use rand::{Rng, SeedableRng, rngs::SmallRng};
use standin::package::{self, Builder, Content, PackageFile, Release};

use lab_harness::Lab;
use lab_harness::binaries::Binaries;

/// Libraries that make a package large, with their parts of it in percent, and whether each release has another one.
const LIBRARIES: [(&str, u64, bool); 6] = [
    ("libLarge1.so", 25, true),
    ("libLarge2.so", 15, true),
    ("libLarge3.so", 10, true),
    ("libLarge4.so", 10, true),
    ("libOthers1.so", 20, false),
    ("libOthers2.so", 15, false),
];

/// Files that share the rest; every fifth one changes with the release.
const SMALL_FILES: u64 = 1_000;

/// Makes the packages of these versions so many mebibytes larger on every host. The first one is installed, and grows in
/// its place, too.
pub(super) fn enlarge(lab: &Lab, versions: &[&str], mebibytes: u64) -> anyhow::Result<()> {
    let builder = Builder::new(&Binaries::ensure()?.node())?;
    for (at, version) in versions.iter().enumerate() {
        let release =
            Release::find(version).with_context(|| format!("{version} is not modelled"))?;
        let mut files = ballast(&release, mebibytes << 20)?;
        if at == 0 {
            for host in &lab.topology().hosts {
                install(&lab.paths().server(&host.name, lab.cluster()), &files)?;
            }
        }
        files.splice(..0, package::files(&release));
        let zip = lab.paths().root().join(release.zip_name());
        builder.write_zip_of(&release, &files, &zip)?;
        for host in &lab.topology().hosts {
            // That one is a link to what all labs share.
            let small = lab.paths().packages(&host.name).join(release.zip_name());
            fs::remove_file(&small)?;
            fs::hard_link(&zip, &small)?;
        }
    }
    flush_to_disk(lab)
}

/// Flushes dirty pages, so that the next measurement does not wait for them.
pub(super) fn flush_to_disk(lab: &Lab) -> anyhow::Result<()> {
    rustix::fs::syncfs(File::open(lab.paths().root())?).context("write the lab to the disk")
}

/// Bytes that do not compress: the zip is as large as what is unpacked.
fn ballast(release: &Release, bytes: u64) -> anyhow::Result<Vec<PackageFile>> {
    let large =
        LIBRARIES.map(|(name, part, changes)| (name.to_owned(), bytes * part / 100, changes));
    let each = (bytes - large.iter().map(|(_, size, _)| size).sum::<u64>()) / SMALL_FILES;
    let small =
        (0..SMALL_FILES).map(|it| (format!("web/part{}/{it}.js", it / 50), each, it % 5 == 0));
    let mut files = Vec::new();
    for (number, (name, size, changes)) in (0..).zip(large.into_iter().chain(small)) {
        let generation = if changes { u64::from(release.generation) } else { 0 };
        let mut content = vec![0; usize::try_from(size + generation)?];
        SmallRng::seed_from_u64(number << 8 | generation).fill_bytes(&mut content);
        let (path, content) = (format!("server/{name}"), Content::Bytes(content));
        files.push(PackageFile { path, mode: 0o644, content });
    }
    Ok(files)
}

/// They belong to whom the installation belongs.
fn install(server: &Path, files: &[PackageFile]) -> anyhow::Result<()> {
    let owner = fs::metadata(server).with_context(|| format!("look at `{}`", server.display()))?;
    for file in files {
        let Content::Bytes(bytes) = &file.content else { continue };
        let path = server.join(file.path.trim_start_matches("server/"));
        let folder = path.parent().context("a file has a directory")?;
        fs::create_dir_all(folder)?;
        fs::write(&path, bytes)?;
        for made in [folder, &path] {
            chown(made, Some(owner.uid()), Some(owner.gid()))?;
        }
    }
    Ok(())
}
