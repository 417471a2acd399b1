//! Packages on their way: from an operator to the coordinators, among them, and to host agents.

use std::{
    io::{Cursor, Write},
    path::PathBuf,
    time::Duration,
};

use grayfin_coordinator::{
    config::{Config, PackageLimits},
    raft::sha256_hex,
};
use grayfin_proto::{
    tls::certificates::Identity,
    v1::{
        Document, Empty, PackageChangeRequest, PackageFile, PackageGet, PackagePut,
        packages_client::PackagesClient,
    },
    wire::documents,
    wire::documents::PIECE_SENT,
};
use grayfin_types::{
    Generation,
    packages::{PackageInfo, PackageTransfer, TransferState},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use zip::{CompressionMethod, ZipWriter, write::SimpleFileOptions};

use crate::{
    cli::grayfin,
    common::{self, CLUSTER, Pki, until, until_told},
    coordinator::{code_of, configuration, free_port, read, start, start_with},
    growth::{GroupFixture, One},
    rollout::Lab,
    world::host,
};

const FILE: &str = "DolphinDB_Linux64_V2.00.16.2.zip";

/// Makes a zip of these files, and of those that the vendor ships beside `server/`.
fn zip_of(files: &[(&str, &[u8])]) -> Vec<u8> {
    let beside = [
        "DolphinDB_Evaluation_License_Agreement.pdf",
        "README.txt",
        "Third_Party_Software_License.txt",
        "Web_Third_Party_Software_License.txt",
    ];
    let options = SimpleFileOptions::default().compression_method(CompressionMethod::Stored);
    let options = options.last_modified_time(zip::DateTime::default());
    let mut zip = ZipWriter::new(Cursor::new(Vec::new()));
    for (name, bytes) in files.iter().copied().chain(beside.map(|name| (name, &b"placeholder"[..])))
    {
        zip.start_file(name, options).unwrap();
        zip.write_all(bytes).unwrap();
    }
    zip.finish().unwrap().into_inner()
}

const INIT_SCRIPT: (&str, &[u8]) = ("server/dolphindb.dos", b"def f(){}");

/// A package of two pieces and a half.
fn content() -> Vec<u8> {
    let program: Vec<u8> = (0..655_360_u32).flat_map(u32::to_le_bytes).collect();
    zip_of(&[("server/dolphindb", &fakes::executable(&program)), INIT_SCRIPT])
}

fn package(bytes: &[u8]) -> PackageFile {
    let (sha256, bytes) = (sha256_hex(bytes), bytes.len() as u64);
    PackageFile { file: FILE.to_owned(), sha256, bytes }
}

fn client(pki: &Pki, identity: &Identity, port: u16) -> PackagesClient<Channel> {
    PackagesClient::new(pki.files(identity).channel(&format!("127.0.0.1:{port}")).unwrap())
}

fn operator(pki: &Pki, port: u16) -> PackagesClient<Channel> {
    client(pki, &Identity::Operator("ann".to_owned()), port)
}

fn agent(pki: &Pki, port: u16) -> PackagesClient<Channel> {
    let identity = Identity::HostAgent { host: host("db1"), generation: Generation(1) };
    client(pki, &identity, port)
}

fn put(package: &PackageFile, offset: u64, data: &[u8]) -> PackagePut {
    PackagePut { package: Some(package.clone()), offset, data: data.to_vec() }
}

fn wish(id: &str, package: &PackageFile) -> PackageChangeRequest {
    let (request_id, package) = (id.to_owned(), Some(package.clone()));
    PackageChangeRequest { request_id, package, reason: String::new() }
}

/// Sends everything that is missing, and adds it.
async fn upload(client: &mut PackagesClient<Channel>, package: &PackageFile, bytes: &[u8]) {
    let mut at = client.put(put(package, 0, &[])).await.unwrap().into_inner().bytes;
    while at < package.bytes {
        let from = usize::try_from(at).unwrap();
        let piece = &bytes[from..bytes.len().min(from + PIECE_SENT)];
        at = client.put(put(package, at, piece)).await.unwrap().into_inner().bytes;
    }
    let added = client.add(wish("add", package)).await.unwrap().into_inner();
    assert!(added.accepted, "{}", added.why);
}

async fn fetch(client: &mut PackagesClient<Channel>, package: &PackageFile) -> Vec<u8> {
    let mut got = Vec::new();
    while (got.len() as u64) < package.bytes {
        let offset = got.len() as u64;
        let asked = PackageGet { package: Some(package.clone()), offset };
        let piece = client.get(asked).await.unwrap().into_inner();
        tokio::time::sleep(Duration::from_millis(piece.again_ms.into())).await;
        got.extend(piece.data);
    }
    got
}

#[test]
fn an_upload_goes_on_after_a_restart_and_only_what_is_right_is_added() {
    let (pki, port, dir) = (Pki::new(), free_port(), tempfile::tempdir().unwrap());
    let bytes = content();
    let package = package(&bytes);
    common::process(async {
        let running = start(&pki, dir.path(), port).await;
        let mut ann = operator(&pki, port);
        let there = ann.put(put(&package, 0, &bytes[..PIECE_SENT])).await.unwrap().into_inner();
        assert_eq!((there.bytes, there.added), (PIECE_SENT as u64, false));
        let early = ann.add(wish("early", &package)).await.unwrap_err();
        assert_eq!(code_of(&early), "GF0703", "{early}");
        running.stop().await.unwrap();
    });
    common::process(async {
        let running = start(&pki, dir.path(), port).await;
        let mut ann = operator(&pki, port);
        let there = ann.put(put(&package, 0, &[])).await.unwrap().into_inner();
        assert_eq!(there.bytes, PIECE_SENT as u64, "it continues where it stopped");
        upload(&mut ann, &package, &bytes).await;
        assert!(ann.put(put(&package, 0, &[])).await.unwrap().into_inner().added);
        assert!(fetch(&mut agent(&pki, port), &package).await == bytes);

        // Another file under the same name, and one that is not what was announced.
        let other = PackageFile { sha256: sha256_hex(b"other"), bytes: 5, ..package.clone() };
        let refused = ann.put(put(&other, 0, b"other")).await.unwrap_err();
        assert_eq!(code_of(&refused), "GF0306", "{refused}");
        let file = "DolphinDB_Linux64_V2.00.16.3.zip".to_owned();
        let wrong = PackageFile { file, sha256: sha256_hex(b"right"), bytes: 5 };
        ann.put(put(&wrong, 0, b"wrong")).await.unwrap();
        let refused = ann.add(wish("wrong", &wrong)).await.unwrap_err();
        assert_eq!(code_of(&refused), "GF0306", "{refused}");
        assert_eq!(ann.put(put(&wrong, 0, &[])).await.unwrap().into_inner().bytes, 0);

        let removed = ann.remove(wish("remove", &package)).await.unwrap().into_inner();
        assert!(removed.accepted, "{}", removed.why);
        let folder = running.context().package_store.dir().to_owned();
        until("the file to go", || {
            let left = std::fs::read_dir(&folder).unwrap().flatten();
            let left = left.filter(|one| one.file_name().to_string_lossy().starts_with(FILE));
            (left.count() == 0).then_some(())
        })
        .await;
        running.stop().await.unwrap();
    });
}

#[test]
fn an_upload_with_a_bad_name_excessive_size_or_no_space_is_refused_up_front() {
    let (pki, port, dir) = (Pki::new(), free_port(), tempfile::tempdir().unwrap());
    let package = package(b"12345");
    common::process(async {
        let mut config: Config = configuration(&pki, dir.path(), port);
        config.packages = PackageLimits { package_bytes_max: 100, ..PackageLimits::default() };
        let running = start_with(config).await;
        let mut ann = operator(&pki, port);
        for bad in ["../x.zip", "/etc/passwd", "p.zip", "", "DolphinDB_Linux64_V2.00.1.zip/../x"] {
            let asked = PackageFile { file: bad.to_owned(), ..package.clone() };
            let refused = ann.put(put(&asked, 0, &[])).await.unwrap_err();
            assert_eq!(code_of(&refused), "GF0703", "{bad}: {refused}");
            let asked = PackageGet { package: Some(asked), offset: 0 };
            let refused = agent(&pki, port).get(asked).await.unwrap_err();
            assert_eq!(code_of(&refused), "GF0703", "{bad}: {refused}");
        }
        let large = PackageFile { bytes: 101, ..package.clone() };
        let refused = ann.put(put(&large, 0, &[])).await.unwrap_err();
        assert!(refused.message().contains("package_bytes_max"), "{refused}");

        // Who may do what.
        let refused = agent(&pki, port).put(put(&package, 0, b"12345")).await.unwrap_err();
        assert_eq!(code_of(&refused), "GF0708");
        let viewer = Identity::Viewer("wall".to_owned());
        let refused = client(&pki, &viewer, port).add(wish("w", &package)).await.unwrap_err();
        assert_eq!(code_of(&refused), "GF0708");
        let asked = PackageGet { package: Some(package.clone()), offset: 0 };
        assert_eq!(code_of(&ann.get(asked).await.unwrap_err()), "GF0708");
        assert_eq!(code_of(&ann.held(Empty {}).await.unwrap_err()), "GF0708");
        running.stop().await.unwrap();

        let mut config = configuration(&pki, dir.path(), port);
        config.policy.free_floor_bytes = u64::MAX;
        let _running = start_with(config).await;
        let refused = operator(&pki, port).put(put(&package, 0, &[])).await.unwrap_err();
        assert_eq!(code_of(&refused), "GF0307", "{refused}");
    });
}

#[test]
fn a_host_agent_hears_of_packages_and_is_heard() {
    let lab = Lab::new();
    let bytes = content();
    let package = package(&bytes);
    common::process(async {
        let (running, _fakes) = lab.up().await;
        let (say, said) = mpsc::channel::<Document>(4);
        let mut db1 = agent(&lab.pki, lab.port);
        let mut told = db1.follow(ReceiverStream::new(said)).await.unwrap().into_inner();
        assert!(told.message().await.unwrap().unwrap().packages.is_empty());
        let mut ann = operator(&lab.pki, lab.port);
        upload(&mut ann, &package, &bytes).await;
        let wanted = told.message().await.unwrap().unwrap().packages;
        let (cluster, known) = (wanted[0].cluster.as_str(), wanted[0].package.clone());
        assert_eq!((cluster, known, wanted[0].needed), (CLUSTER, Some(package.clone()), true));

        let arrival = TransferState::InTransit { bytes: 7 };
        let cluster = CLUSTER.parse().unwrap();
        let one =
            PackageTransfer { cluster, file: FILE.to_owned(), transfer_state: arrival.clone() };
        say.send(documents::to_document(&vec![one])).await.unwrap();
        until_told("it to be shown", async || {
            let answer = ann.clone().list(Empty {}).await.unwrap();
            let lines: Vec<PackageInfo> = read(answer.get_ref());
            assert_eq!(lines[0].coordinators[0].bytes, Some(package.bytes));
            let db1 = lines[0].hosts.iter().find(|copy| copy.host == host("db1")).unwrap();
            (db1.transfer_state == arrival && db1.connected).then_some(())
        })
        .await;
        // Gone, it says nothing any more.
        drop((say, told));
        until_told("it to be forgotten", async || {
            let answer = ann.clone().list(Empty {}).await.unwrap();
            let lines: Vec<PackageInfo> = read(answer.get_ref());
            lines[0]
                .hosts
                .iter()
                .all(|copy| copy.transfer_state == TransferState::Unknown)
                .then_some(())
        })
        .await;
        running.stop().await.unwrap();
    });
}

#[test]
fn coordinators_fetch_packages_from_each_other_and_for_host_agents() {
    let site = GroupFixture::new();
    let bytes = content();
    let package = package(&bytes);
    common::process(async {
        let (one, two, three) = site.three().await;
        let leader = [&one, &two, &three][site.leads(&[&one, &two, &three]).await];
        upload(&mut operator(&site.pki, leader.port), &package, &bytes).await;
        for coordinator in [&one, &two, &three] {
            let package_store = &coordinator.running.context().package_store;
            until("each coordinator to have it", || package_store.contains(&package).then_some(()))
                .await;
            let mut db1 = agent(&site.pki, coordinator.port);
            assert!(fetch(&mut db1, &package).await == bytes, "{}", coordinator.id);
        }

        let lose = |all: &[&One]| {
            for one in all {
                drop(std::fs::remove_dir_all(one.running.context().package_store.dir()));
            }
        };
        // One that has lost it gives a host agent what another one has.
        lose(&[leader]);
        assert!(fetch(&mut agent(&site.pki, leader.port), &package).await == bytes);

        // When nobody has it any more, that is said until it is added again. Another package that goes wakes them up.
        let mut ann = operator(&site.pki, leader.port);
        let file = "DolphinDB_Linux64_V2.00.16.3.zip".to_owned();
        let small = PackageFile { file, sha256: sha256_hex(b"small"), bytes: 5 };
        ann.put(put(&small, 0, b"small")).await.unwrap();
        assert!(ann.add(wish("add-small", &small)).await.unwrap().into_inner().accepted);
        lose(&[&one, &two, &three]);
        assert!(ann.remove(wish("remove-small", &small)).await.unwrap().into_inner().accepted);
        until_told("it to be missed", async || {
            lose(&[&one, &two, &three]);
            let answer = ann.clone().list(Empty {}).await.ok()?;
            let lines: Vec<PackageInfo> = read(answer.get_ref());
            let mut copies = lines[0].coordinators.iter();
            copies.any(|copy| copy.why.contains("`grayfin package add` it again")).then_some(())
        })
        .await;
        upload(&mut ann, &package, &bytes).await;
        let lines: Vec<PackageInfo> = read(ann.list(Empty {}).await.unwrap().get_ref());
        let copy = lines[0].coordinators.iter().find(|copy| copy.id == leader.id).unwrap();
        assert_eq!((copy.bytes, copy.why.as_str()), (Some(package.bytes), ""));
    });
}

#[test]
fn packages_from_the_command_line() {
    let lab = Lab::new();
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| -> PathBuf { folder.path().join(name) };
    std::fs::write(path(FILE), content()).unwrap();
    std::fs::write(path("DolphinDB_Linux64_V2.00.16.3.zip"), &content()[..PIECE_SENT]).unwrap();
    common::process(async {
        let (running, _fakes) = lab.up().await;
        let file = path(FILE).display().to_string();
        let cut = path("DolphinDB_Linux64_V2.00.16.3.zip").display().to_string();
        let refused = grayfin(&lab, &["package", "add", &file, &cut]).await.expect(2);
        assert!(refused.err.contains("is not a complete zip"), "{}", refused.err);
        assert!(grayfin(&lab, &["package", "list"]).await.expect(0).out.contains("No package"));

        // The host agents here never ask for it.
        let added = grayfin(&lab, &["package", "add", "--no-wait", &file]).await.expect(0);
        assert!(added.out.contains(FILE) && added.out.contains("1 of 1"), "{}", added.out);
        assert!(added.out.contains("0 of 3"), "{}", added.out);
        let again = grayfin(&lab, &["package", "add", "--no-wait", "--json", &file]).await;
        let lines: Vec<PackageInfo> = again.expect(0).document();
        assert_eq!((lines.len(), lines[0].sha256.as_str()), (1, &*sha256_hex(&content())));

        let unknown = grayfin(&lab, &["package", "remove", "2.00.1"]).await.expect(1);
        assert!(unknown.err.contains("GF0704"), "{}", unknown.err);
        grayfin(&lab, &["package", "remove", "2.00.16.2"]).await.expect(0);
        assert!(grayfin(&lab, &["package", "list"]).await.expect(0).out.contains("No package"));
        running.stop().await.unwrap();
    });
}

#[test]
fn a_zip_is_judged_before_it_is_sent_and_added_under_the_vendors_name() {
    let lab = Lab::new();
    let folder = tempfile::tempdir().unwrap();
    let add = async |name: &str, bytes: &[u8]| {
        let path = folder.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        grayfin(&lab, &["package", "add", "--no-wait", &path.display().to_string()]).await
    };
    let executable = fakes::executable(b"");
    let program: (&str, &[u8]) = ("server/dolphindb", &executable);
    let mut damaged = zip_of(&[program]);
    let at = damaged.windows(11).position(|bytes| bytes == b"placeholder").unwrap();
    damaged[at] ^= 1;
    let mut for_arm = executable.clone();
    for_arm[18] = 183;
    let later: (&str, &[u8]) = ("server/plugins/zip/PluginZip.txt", b"zip,libzip.so,2.00.17\n");
    common::process(async {
        let (running, _fakes) = lab.up().await;
        for (bytes, code, cause) in [
            (zip_of(&[("dolphindb", b"program")]), "GF0304", "repacked without the directory"),
            (zip_of(&[(FILE, &zip_of(&[program]))]), "GF0304", "a zip around the zip"),
            (zip_of(&[program, ("server/../../x", b"")]), "GF0304", "could lead out"),
            (zip_of(&[(program.0, &for_arm)]), "GF0304", "for ARM64 processors"),
            (damaged, "GF0304", ".pdf` is damaged"),
            (zip_of(&[(program.0, &executable[..100]), INIT_SCRIPT]), "GF0304", "cut short"),
            (zip_of(&[program]), "GF0304", "`dolphindb.dos` is missing"),
            (zip_of(&[program, INIT_SCRIPT, later]), "GF0305", "is for 2.00.17"),
        ] {
            let said = add(FILE, &bytes).await.expect(1).err;
            assert!(said.contains(code) && said.contains(cause), "{said}");
        }
        assert!(!running.context().package_store.dir().exists(), "nothing was sent");

        let repacked = zip_of(&[
            ("download\\server\\dolphindb", &executable),
            ("download\\server\\dolphindb.dos", INIT_SCRIPT.1),
        ]);
        let name = "DolphinDB_Linux64_V2.00.16.2 (1).ZIP";
        let added = add(name, &repacked).await.expect(0);
        assert!(added.out.contains(FILE), "{}", added.out);
        grayfin(&lab, &["package", "remove", name]).await.expect(0);
        running.stop().await.unwrap();
    });
}
