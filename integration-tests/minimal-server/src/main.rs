//! A second, small imitation of DolphinDB's package, made from the vendor's manual alone.
//!
//! `minimal-server pack FOLDER` writes two packages. In them this program is `server/dolphindb`, a node.

mod cluster;
mod functions;
mod login;
mod node;
mod run;
mod script;
mod value;

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use zip::write::{SimpleFileOptions, ZipWriter};

/// Versions, and the days of their release.
const RELEASES: [(&str, &str); 2] = [("3.00.4.1", "2025.10.20"), ("3.00.5", "2026.02.02")];

/// So many bytes behind the program say its version.
const STAMP: usize = 64;

macro_rules! files {
    ($($name:literal),*) => { [$(($name, include_str!(concat!("../package/", $name)))),*] };
}

const FILES: [(&str, &str); 12] = files!(
    "dolphindb.cfg",
    "dolphindb.dos",
    "dolphindb.lic",
    "marketHoliday/XNYS.csv",
    "clusterDemo/startController.sh",
    "clusterDemo/startAgent.sh",
    "clusterDemo/stopAllNode.sh",
    "clusterDemo/upgrade.sh",
    "clusterDemo/config/controller.cfg",
    "clusterDemo/config/agent.cfg",
    "clusterDemo/config/cluster.cfg",
    "clusterDemo/config/cluster.nodes"
);

/// What the vendor ships beside `server/`.
const BESIDE_SERVER: [&str; 4] = [
    "DolphinDB_Evaluation_License_Agreement.pdf",
    "README.txt",
    "Third_Party_Software_License.txt",
    "Web_Third_Party_Software_License.txt",
];

fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.as_slice() {
        [word, folder] if word == "pack" => pack(Path::new(folder)),
        all if all.iter().any(|it| it == "-mode") => node::run(all),
        _ => anyhow::bail!("usage: minimal-server pack DIR"),
    }
}

fn pack(folder: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(folder)?;
    let program = fs::read(std::env::current_exe()?)?;
    let mode =
        |mode| SimpleFileOptions::default().compression_level(Some(1)).unix_permissions(mode);
    for (version, day) in RELEASES {
        let path = folder.join(format!("DolphinDB_Linux64_V{version}.zip"));
        let mut zip = ZipWriter::new(File::create(path)?);
        for name in ["modules", "plugins", "web"] {
            zip.add_directory(format!("server/{name}"), SimpleFileOptions::default())?;
        }
        zip.start_file("server/dolphindb", mode(0o644))?;
        zip.write_all(&program)?;
        write!(zip, "{:STAMP$}", format!("{version} {day} LINUX x86_64"))?;
        for (name, text) in FILES.into_iter().chain([("libDolphinDB.so", version)]) {
            let rights = if name.ends_with(".sh") { 0o755 } else { 0o644 };
            zip.start_file(format!("server/{name}"), mode(rights))?;
            zip.write_all(text.as_bytes())?;
        }
        for name in BESIDE_SERVER {
            zip.start_file(name, mode(0o644))?;
            zip.write_all(b"placeholder\n")?;
        }
        zip.finish()?;
    }
    Ok(())
}
