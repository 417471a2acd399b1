//! Last words and start markers in logs that grow, rotate and are cut.

use std::io::Write;

use super::*;

fn log(text: &str) -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("controller.log");
    std::fs::write(&path, text).unwrap();
    (dir, path)
}

const LINES: &str = "2026-12-01 08:00:00.000001 <ERROR> :an old one\n\
        2026-12-20 08:00:00.000001 <INFO> :Controller c1 is starting.\n\
        2026-12-20 08:00:01.000001 <ERROR> :The license has expired.\n    at start\n\
        2026-12-20 08:00:02.000001 <INFO> :bye\n\n";

#[test]
fn the_last_error_counts_and_none_from_before_the_start() {
    let (_dir, path) = log(LINES);
    let at = |line: &str| parse_timestamp_ms(line);
    let found = last_error(&path, at("2026-12-20 08:00:00")).unwrap();
    assert!(found.line.ends_with("<ERROR> :The license has expired."), "{found}");
    assert!(found.to_string().contains("controller.log` says: "), "{found}");
    assert_eq!(last_error(&path, at("2026-12-20 08:00:05")), None, "started later");
    let failed = |since: &str| has_failed_since(&path, at(since).unwrap());
    assert!(failed("2026-12-20 08:00:00") && !failed("2026-12-20 08:00:01"));
    assert_eq!(last_error(&path, None), Some(found), "shortly before the end");
    assert!(last_exit_error(&path, at("2026-12-20 08:00:00")).is_some());
    assert_eq!(last_exit_error(&path, at("2026-12-20 08:00:05")), None, "an earlier process's");
    assert!(last_line(&path, None).unwrap().line.ends_with(":bye"));
    assert_eq!(last_line(&path, at("2026-12-20 09:00:00")), None);

    let (_dir, path) = log(LINES.split_once("2026-12-20 08:00:01").unwrap().0);
    assert_eq!(last_error(&path, None), None, "it did not end with that one");
    assert_eq!(last_exit_error(&path, Some(0)), None, "however long it had run");
    assert_eq!(last_error(Path::new("/nowhere/x.log"), None), None);
}

#[test]
fn a_failed_start_that_shuts_down_in_order_names_its_cause() {
    let cause = "<ERROR> :Failed to unmarshall the job [daily].";
    let signal = "<INFO> :Received signal 15";
    let shutdown = "<INFO> :MainServer shutdown.";
    let ending = [
        "<ERROR> : The socket server ended.",
        "<ERROR> : AsynchronousSubscriberImp::run Shut down the subscription daemon.",
        shutdown,
    ];
    for (lines, expected) in [
        (&[cause][..], cause),
        (&[NEW, signal, shutdown, cause], cause),
        (&[], shutdown),
        (&[NEW, cause], shutdown),
        (&[cause, OLD], shutdown),
        (&[cause, signal], shutdown),
        (&[cause, shutdown], shutdown),
    ] {
        let stamped = lines.iter().chain(&ending).map(|it| format!("2026-12-20 08:00:05.1 {it}"));
        let (_dir, path) = log(&Vec::from_iter(stamped).join("\n"));
        let started_ms = parse_timestamp_ms("2026-12-20 08:00:00");
        for since_ms in [None, started_ms] {
            assert!(last_error(&path, since_ms).unwrap().line.ends_with(expected), "{lines:?}");
        }
        assert!(has_failed_since(&path, started_ms.unwrap()), "it has run and exited");
        assert!(!has_failed_since(&path, started_ms.unwrap() + 6_000));
    }
}

#[test]
fn an_error_of_the_process_before_a_clean_shutdown_is_not_quoted() {
    let (_dir, path) = log("\
        2026-12-20 08:00:01.000001 <ERROR> :Shut down the subscription daemon.\n\
        2026-12-20 08:00:01.000002 <INFO> :MainServer shutdown.\n\
        2026-12-20 08:00:01.500000 <INFO> :Data node n1 is starting.\n");
    assert_eq!(last_error(&path, None), None);
    assert_eq!(last_error(&path, parse_timestamp_ms("2026-12-20 08:00:01")), None);
}

#[test]
fn the_end_of_a_long_log_is_read() {
    let line = format!("2026-12-20 08:00:00.000001 <INFO> :{}\n", "x".repeat(1000));
    let (_dir, path) = log(&format!("{}{LINES}", line.repeat(400)));
    assert!(last_error(&path, None).unwrap().line.contains("expired"));
    let (_dir, path) = log(&line);
    let shown = last_line(&path, None).unwrap().line;
    assert!(shown.ends_with('…') && shown.chars().count() == SHOWN_MAX + 1);
}

#[test]
fn no_argument_of_a_failed_statement_is_quoted() {
    for (line, shown) in [
        (r#"startFeed("plant", "Hunter2xy") => No such plugin."#, "No such plugin."),
        (r#"x = f(1, "a> :Hunter2xy => b") => g(x) => No such plugin."#, "No such plugin."),
        (r#"Syntax Error: f(h, int(p), "Hunter2xy""#, "Syntax Error: f( (the rest is hidden)"),
        (
            r#"Syntax Error: mqtt::subscribe(h, 1883, "Hunter2xy"#,
            "Syntax Error: mqtt::subscribe( (the rest is hidden)",
        ),
        (
            "Usage: loadTable(database, name). 't' is unknown",
            "Usage: loadTable(database, name). 't' is unknown",
        ),
    ] {
        let (_dir, path) = log(&format!("2026-12-20 08:00:01.000001,7f0a <ERROR> :{line}\n"));
        let expected = format!("2026-12-20 08:00:01.000001,7f0a <ERROR> :{shown}");
        assert_eq!(last_error(&path, None).unwrap().line, expected);
        assert_eq!(last_line(&path, None).unwrap().line, expected);
    }
}

#[test]
fn a_long_chinese_log_is_quoted_as_written_wherever_its_tail_begins() {
    let earlier =
        format!("2026-12-20 08:00:00.000001 <INFO> :{}\n", "正在连接".repeat(500)).repeat(20);
    for padding in ["", " ", "  "] {
        let error = "2026-12-20 08:00:01.000001 <ERROR> :连接失败，password=Tiger123";
        let (_dir, path) = log(&format!("{earlier}{error}{padding}\n"));
        let shown = last_error(&path, None).unwrap().line;
        assert!(shown.ends_with(":连接失败，password (the rest is hidden)"), "{shown}");
    }
}

#[test]
fn secrets_are_hidden_in_quoted_log_lines() {
    for (line, shown) in [
        ("s3SecretAccessKey=abc is wrong", "s3Secret (the rest is hidden)"),
        ("login(`admin, \"123456\")", "login( (the rest is hidden)"),
        ("open https://me:abc@host/x", "open https:// (the rest is hidden)"),
        ("copy dfs://db to ftp://me:abc@host", "copy dfs://db to ftp:// (the rest is hidden)"),
        ("open https://host/a@b", "open https://host/a@b"),
        ("wrong user name or password", "wrong user name or password"),
        (
            "You are required to change your password immediately (password expired).",
            "You are required to change your password immediately (password expired).",
        ),
        ("password expired, password=abc", "password expired, password (the rest is hidden)"),
        ("Failed to bind the socket on port 8920", "Failed to bind the socket on port 8920"),
    ] {
        assert_eq!(redact_secrets(line), shown);
    }
}

const NEW: &str = "<INFO> :Job scheduler initialization completed.";
const OLD: &str = "<INFO> :Job schedule initialized successfully.";

fn process(pid: u32) -> ProcessIdentity {
    ProcessIdentity {
        pid,
        start_ticks: u64::from(pid) * 10,
        executable: String::new(),
        executable_deleted: false,
        working_directory: String::new(),
    }
}

fn stamp(ms: i64) -> String {
    stamp_as("%Y-%m-%d %H:%M:%S%.6f", ms)
}

fn stamp_as(form: &str, ms: i64) -> String {
    let at = jiff::Timestamp::from_millisecond(ms).unwrap();
    at.to_zoned_datetime(TimeZone::system()).strftime(form).to_string()
}

struct Log {
    _dir: tempfile::TempDir,
    path: PathBuf,
    markers: LogFollower,
}

impl Log {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("controller.log");
        std::fs::write(&path, "").unwrap();
        Self { _dir: dir, path, markers: LogFollower::default() }
    }

    fn add(&self, text: &str) {
        let mut file = File::options().append(true).create(true).open(&self.path).unwrap();
        file.write_all(text.as_bytes()).unwrap();
    }

    fn look(&self, pid: u32, started_ms: i64) -> Observed<bool> {
        self.look_at(T + 60_000, pid, started_ms)
    }

    fn look_at(&self, now_ms: i64, pid: u32, started_ms: i64) -> Observed<bool> {
        let alias = NodeAlias::new("c1").unwrap();
        self.markers.scan_at(now_ms, &alias, &process(pid), started_ms, &self.path)
    }

    fn rename(&self, name: &str) {
        std::fs::rename(&self.path, self.path.with_file_name(name)).unwrap();
    }
}

const T: i64 = 1_770_000_000_000;

#[test]
fn a_marker_counts_only_for_the_process_that_wrote_it() {
    let log = Log::new();
    log.add(&format!("{} 1 {OLD}\n{} 1 <INFO> :Received signal 15\n", stamp(T), stamp(T + 5000)));
    assert_eq!(log.look(1, T - 500), Observed::Known(true));
    // The same log, a process that started later.
    let other = Log::new();
    std::fs::copy(&log.path, &other.path).unwrap();
    assert_eq!(other.look(2, T + 8000), Observed::Known(false));
    other.add(&format!("{} 1 {NEW}", stamp(T + 9000)));
    assert_eq!(other.look(2, T + 8000), Observed::Known(false), "the line is not finished");
    other.add("\n");
    assert_eq!(other.look(2, T + 8000), Observed::Known(true));
    assert_eq!(other.look(3, T + 20_000), Observed::Known(false), "another process");
}

#[test]
fn a_host_agent_that_begins_later_finds_the_marker_in_every_servers_form() {
    for (form, marker) in [
        ("%Y-%m-%d %H:%M:%S%.6f <INFO> :", OLD),
        ("%Y-%m-%d %H:%M:%S%.9f,3f2a <INFO> :", NEW),
        ("%Y.%m.%d %H:%M:%S%.6f <INFO> :", OLD),
    ] {
        let line = |ms: i64, text: &str| stamp_as(form, ms) + text + "\n";
        let log = Log::new();
        log.add(&line(T - 90_000, marker));
        log.add(&line(T, "Controller c1 is starting."));
        assert_eq!(log.look(1, T), Observed::Known(false), "{form}: another process wrote it");
        let log = Log::new();
        log.add(&line(T, "Controller c1 is starting."));
        log.add(&line(T + 2000, marker));
        log.add(&line(T + 3000, "<Raft> Group DFSMaster c1 became follower"));
        assert_eq!(log.look(1, T), Observed::Known(true), "{form}");
    }
}

#[test]
fn the_marker_is_found_far_back_and_in_archives() {
    let line = |ms: i64, text: &str| format!("{} <INFO> :{text}\n", stamp(ms));
    let log = Log::new();
    log.add(&line(T - 5000, NEW));
    log.add(&line(T, "Controller c1 is starting."));
    log.add(&line(T + 2000, NEW));
    let block: String = (0..5000).map(|n| line(T + 3000 + n, &"x".repeat(100))).collect();
    (0..3).for_each(|_| log.add(&block));
    assert_eq!(log.look(1, T), Observed::Known(true));
    log.rename("20260202000controller.log");
    log.add(&line(T + 50_000, "later"));
    let other = Log { markers: LogFollower::default(), ..log };
    assert_eq!(other.look(1, T), Observed::Known(true));
    assert_eq!(other.look(2, T + 10_000), Observed::Known(false), "started behind that marker");
}

#[test]
fn a_node_without_a_start_log_counts_as_started_only_after_a_long_uptime() {
    let log = Log::new();
    log.add(&format!("{} <INFO> :later\n", stamp(T + 60_000)));
    assert!(log.look(1, T).why_unknown().is_some());
    assert_eq!(log.look_at(T + LONG_UP_MS, 1, T), Observed::Known(true));
    std::fs::remove_file(&log.path).unwrap();
    assert!(log.look(1, T).why_unknown().is_some_and(|why| why.contains("controller.log")));
    assert_eq!(log.look_at(T + LONG_UP_MS, 1, T), Observed::Known(true), "gone for good");
}

#[test]
fn a_clock_that_was_put_forward_since_the_start_hides_no_marker() {
    const STEP: i64 = 8 * 60 * 60 * 1000;
    let log = Log::new();
    log.add(&format!("{} <INFO> :begin\n", stamp(T)));
    assert_eq!(log.look(1, T), Observed::Known(false));
    log.add(&format!("{} {NEW}\n", stamp(T + 2000)));
    assert_eq!(log.look_at(T + STEP + 5000, 1, T + STEP), Observed::Known(true));
    // A host agent that begins later cannot tell whose it is, until nobody starts any more.
    let log = Log { markers: LogFollower::default(), ..log };
    assert_eq!(log.look_at(T + STEP + 5000, 1, T + STEP), Observed::Known(false));
    assert_eq!(log.look_at(T + STEP + LONG_UP_MS, 1, T + STEP), Observed::Known(true));
}

#[test]
fn a_node_with_a_time_zone_of_its_own_has_started() {
    let (log, own) = (Log::new(), process::identify(std::process::id()).unwrap());
    let (own, alias) = (own.unwrap(), NodeAlias::new("c1").unwrap());
    let now_ms = i64::try_from(grayfin_proto::util::clock::system_ms()).unwrap();
    for hours in [8, -8] {
        let at_ms = now_ms - hours * 60 * 60 * 1000;
        std::fs::write(&log.path, format!("{} {NEW}\n", stamp(at_ms))).unwrap();
        let found = LogFollower::default().scan(&alias, &own, &log.path);
        assert_eq!(found, Observed::Known(true), "{hours}");
    }
}

#[test]
fn a_rotation_while_following_loses_nothing() {
    let log = Log::new();
    log.add(&format!("{} <INFO> :begin\n", stamp(T)));
    assert_eq!(log.look(1, T), Observed::Known(false));
    log.rename("20260202000controller.log");
    log.add(&format!("{} {NEW}\n", stamp(T + 100)));
    assert_eq!(log.look(1, T), Observed::Known(true));
    // The marker is the last line of the archive.
    assert_eq!(log.look(2, T + 5000), Observed::Known(false));
    log.add(&format!("{} {NEW}\n", stamp(T + 6000)));
    log.rename("20260202001controller.log");
    log.add(&format!("{} <INFO> :later\n", stamp(T + 7000)));
    assert_eq!(log.look(2, T + 5000), Observed::Known(true));
}

/// A log that is just being rotated says nothing; the process has started all the same.
#[test]
fn a_marker_that_was_found_stays_found_for_its_process() {
    let log = Log::new();
    log.add(&format!("{} {NEW}\n", stamp(T)));
    assert_eq!(log.look(1, T), Observed::Known(true));
    log.rename("away");
    let alias = NodeAlias::new("c1").unwrap();
    assert_eq!(log.markers.scan(&alias, &process(1), &log.path), Observed::Known(true));
    // A made-up process is as old as the machine's boot, and after a day it needs no marker.
    let recent = process::identify(std::process::id()).unwrap().unwrap();
    assert!(log.markers.scan(&alias, &recent, &log.path).why_unknown().is_some());
}

#[test]
fn a_marker_after_a_position_is_found() {
    let log = Log::new();
    log.add(&format!("{NEW}\n"));
    let before = LogPosition::end_of(&log.path).unwrap();
    assert!(!has_marker_since(&log.path, before).unwrap());
    log.add("something\n");
    assert!(!has_marker_since(&log.path, before).unwrap());
    log.add(NEW);
    assert!(has_marker_since(&log.path, before).unwrap());
    assert!(has_marker_since(&log.path, None).unwrap());
    assert!(!has_marker_since(Path::new("/nowhere/x.log"), None).unwrap());
}

#[test]
fn a_process_has_only_the_files_open_that_it_has_not_closed() {
    let dir = tempfile::tempdir().unwrap();
    let (log, own) = (dir.path().join("controller.log"), std::process::id());
    assert!(!has_file_open(own, &log), "it is not there");
    let open = File::create(&log).unwrap();
    assert!(has_file_open(own, &log));
    drop(open);
    assert!(!has_file_open(own, &log));
    assert!(has_file_open(u32::MAX, &log), "nobody knows");
}

#[test]
fn times_of_old_and_new_servers_are_read() {
    let local = |text: &str| {
        let moment: DateTime = text.parse().unwrap();
        Some(moment.to_zoned_datetime(TimeZone::system()).unwrap().timestamp().as_millisecond())
    };
    for (line, time) in [
        ("2023-11-02 21:14:07.310221 <INFO> :Controller", local("2023-11-02T21:14:07.310")),
        ("2025-08-19 06:30:11.002417000,3f2a <INFO> :x", local("2025-08-19T06:30:11.002")),
        ("2023.01.10 09:08:07.123 <INFO> :x", local("2023-01-10T09:08:07.123")),
        ("2025.06.05T10:29:20.386 <INFO> : x", local("2025-06-05T10:29:20.386")),
        ("2023-11-02 21:14:07", local("2023-11-02T21:14:07")),
        ("   at some::function 12:30:00", None),
        ("2023-13-02 21:14:07 x", None),
        ("", None),
    ] {
        assert_eq!(parse_timestamp_ms(line), time, "{line}");
    }
}

#[test]
fn a_zone_is_told_from_a_log_that_is_only_old() {
    const HOUR: i64 = 60 * 60 * 1000;
    for (written, last, behind) in [
        (100 * HOUR, 92 * HOUR, 8 * HOUR),
        (100 * HOUR + 3000, 108 * HOUR, -8 * HOUR),
        (100 * HOUR - 5, 100 * HOUR, 0),
        (100 * HOUR + 60_000, 92 * HOUR, 0),
        (100 * HOUR, 50 * HOUR, 0),
    ] {
        assert_eq!(zone_offset_ms(written, last), behind, "{written} {last}");
    }
}
