//! The ledger through crashes, damage and full disks.

mod compaction;

use std::collections::BTreeSet;

use grayfin_agent_core::entries::{Event, LeaderEpoch, Task};
use grayfin_types::{
    ClusterId, Incarnation, Term, Token, host_sequence::SequenceState, step::Step,
};

use super::*;
use crate::testing::LossyFile;

fn open(file: &LossyFile) -> Result<Ledger, Error> {
    Ledger::open_with_storage(
        Box::new(file.clone()),
        Path::new("/s/ledger"),
        &"host43".parse().unwrap(),
    )
}

fn promised(token: u64) -> EntryBody {
    let cluster: ClusterId = "trade".parse().unwrap();
    let authority =
        LeaderEpoch { group: "g".to_owned(), incarnation: Incarnation(1), term: Term(token) };
    EntryBody::Promised { cluster, token: Token(token), authority, held: None }
}

/// A promise for a cluster with a long name: several sectors.
fn long(token: u64) -> EntryBody {
    let EntryBody::Promised { cluster, authority, .. } = promised(token) else { unreachable!() };
    let authority = LeaderEpoch { group: "g".repeat(2000), ..authority };
    EntryBody::Promised { cluster, token: Token(token), authority, held: None }
}

fn floor(ledger: &Ledger) -> u64 {
    ledger.state(|state| state.fenced_up_to.0)
}

#[test]
fn appended_entries_and_the_ledger_id_survive_a_power_loss() {
    let file = LossyFile::default();
    let ledger = open(&file).unwrap();
    let id = ledger.id().clone();
    for token in 1..=5 {
        assert_eq!(ledger.append(promised(token)).unwrap(), token + 1);
        file.lose_power();
        let again = open(&file).unwrap();
        assert_eq!((again.id(), floor(&again), again.position()), (&id, token, token + 1));
    }
    assert_ne!(open(&LossyFile::default()).unwrap().id(), &id, "ids are random");
}

#[test]
fn an_incomplete_last_entry_is_cut_off_wherever_it_was_cut() {
    let base = LossyFile::default();
    let ledger = open(&base).unwrap();
    ledger.append(long(1)).unwrap();
    // A megabyte of preallocated zeros tells no more than a page of them.
    let short = |mut bytes: Vec<u8>| {
        bytes.truncate(8192);
        bytes
    };
    let before = short(base.durable_bytes());
    base.fail_next_sync();
    assert!(ledger.append(long(2)).is_err());
    let whole = {
        base.lose_power_keeping(|_| true);
        short(base.durable_bytes())
    };
    let last = (0..whole.len()).rev().find(|at| whole[*at] != 0).unwrap();
    let first = (0..whole.len()).find(|at| before.get(*at) != whole.get(*at)).unwrap();
    // Cut after any byte; and any set of sectors missing.
    let mut broken: Vec<Vec<u8>> = (first..=last)
        .map(|cut| {
            let mut bytes = before.clone();
            bytes.resize(whole.len(), 0);
            // The header arrives whole, and then any part of the payload.
            let arrived = if cut < first + 16 { first } else { cut };
            bytes[first..arrived].copy_from_slice(&whole[first..arrived]);
            bytes
        })
        .collect();
    for pattern in 1u32..32 {
        let mut bytes = whole.clone();
        for (n, sector) in (first / 512..=last / 512).enumerate() {
            if pattern & (1 << n) != 0 {
                let (from, to) = ((sector * 512).max(first), ((sector + 1) * 512).min(last + 1));
                if from < to {
                    bytes[from..to].fill(0);
                }
            }
        }
        broken.push(bytes);
    }
    // Without preallocation the file simply ends.
    broken.extend((first..last).map(|end| whole[..end].to_vec()));
    for (n, bytes) in broken.into_iter().enumerate() {
        let hurt = bytes != whole;
        let file = LossyFile::from_bytes(bytes);
        let healed = open(&file).unwrap();
        if hurt {
            assert_eq!((floor(&healed), healed.position()), (1, 2));
            // Each append allocates a megabyte: some of the images are enough.
            if n % 50 == 0 {
                healed.append(long(3)).unwrap();
                file.lose_power();
                assert_eq!(floor(&open(&file).unwrap()), 3, "it continues after the healing");
            }
        }
    }
}

#[test]
fn any_flipped_bit_is_found_and_named() {
    let file = LossyFile::default();
    let ledger = open(&file).unwrap();
    for token in 1..=3 {
        ledger.append(promised(token)).unwrap();
    }
    let good = file.durable_bytes().into_iter().take(4096).collect::<Vec<u8>>();
    let used = (0..good.len()).rev().find(|at| good[*at] != 0).unwrap();
    for at in 0..=used {
        for bit in 0..8 {
            let mut bytes = good.clone();
            bytes[at] ^= 1 << bit;
            let opened = open(&LossyFile::from_bytes(bytes));
            // Bytes that nobody reads: the header's reserve and the padding between records.
            let unread = (12..16).contains(&at) || good[at] == 0;
            match opened {
                Err(e) => {
                    assert_eq!(e.code(), Code::LedgerCorrupt, "{at}.{bit} {e}");
                    assert!(e.to_string().contains("/s/ledger"), "{e}");
                }
                Ok(ledger) => {
                    assert!(unread, "byte {at} bit {bit} went unnoticed");
                    assert_eq!(floor(&ledger), 3);
                }
            }
        }
    }
}

#[test]
fn removed_doubled_and_swapped_entries_are_damage() {
    let file = LossyFile::default();
    let ledger = open(&file).unwrap();
    let mut ends = vec![];
    for token in 1..=3 {
        ledger.append(promised(token)).unwrap();
        let bytes = file.durable_bytes();
        let used = (0..bytes.len()).rev().find(|at| bytes[*at] != 0).unwrap();
        ends.push((used + 1).next_multiple_of(16));
    }
    let good = file.durable_bytes();
    let (a, b, c) = (ends[0], ends[1], ends[2]);
    let removed = [&good[..a], &good[b..]].concat();
    let doubled = [&good[..b], &good[a..b], &good[b..]].concat();
    let swapped = [&good[..a], &good[b..c], &good[a..b], &good[c..]].concat();
    for bytes in [removed, doubled, swapped] {
        let error = open(&LossyFile::from_bytes(bytes)).unwrap_err();
        assert!(matches!(error, Error::Damaged { entry: 3 | 4, .. }), "{error}");
    }
    // A cut at the border of two entries cannot be seen here: the coordinator knows the position.
    assert_eq!(floor(&open(&LossyFile::from_bytes(good[..b].to_vec())).unwrap()), 2);
}

#[test]
fn a_full_disk_refuses_and_room_that_was_reserved_is_there() {
    let file = LossyFile::default();
    let ledger = open(&file).unwrap();
    ledger.reserve(LOCK_ROOM).unwrap();
    file.set_capacity(Some(0));
    ledger.append(long(1)).unwrap();
    assert_eq!(ledger.reserve(2 * LOCK_ROOM).unwrap_err().code(), Code::DiskTooSmall);

    let file = LossyFile::default();
    let ledger = open(&file).unwrap();
    file.set_capacity(Some(0));
    let mut token = 0;
    let full = loop {
        token += 1;
        if let Err(e) = ledger.append(long(token)) {
            break e;
        }
    };
    assert_eq!(full.code(), Code::DiskTooSmall);
    assert_eq!(floor(&ledger), token - 1, "what was not written is not believed");
    file.set_capacity(None);
    ledger.append(long(token)).unwrap();
    file.lose_power();
    assert_eq!(floor(&open(&file).unwrap()), token, "a full disk that was mended is no damage");
}

#[test]
fn after_a_failed_sync_nothing_is_believed_until_it_is_read_again() {
    let file = LossyFile::default();
    let ledger = open(&file).unwrap();
    file.fail_next_sync();
    assert!(ledger.append(promised(1)).is_err());
    assert!(matches!(ledger.append(promised(1)).unwrap_err(), Error::Poisoned { .. }));
    assert_eq!(floor(&ledger), 0);
    file.lose_power();
    open(&file).unwrap().append(promised(1)).unwrap();
}

#[test]
fn an_entry_whose_sync_failed_is_on_the_disk_before_the_next_life_believes_it() {
    let file = LossyFile::default();
    let ledger = open(&file).unwrap();
    file.fail_next_sync();
    assert!(ledger.append(long(1)).is_err());
    let next = open(&file).unwrap();
    assert_eq!(floor(&next), 1, "it reads what is in memory");
    next.append(long(2)).unwrap();
    file.lose_power();
    assert_eq!(floor(&open(&file).unwrap()), 2);
}

#[test]
fn an_entry_whose_write_failed_is_invisible_to_readers() {
    let file = LossyFile::default();
    let ledger = open(&file).unwrap();
    file.fail_next_sync();
    file.set_unreadable(true);
    assert!(ledger.append(promised(1)).is_err());
    assert_eq!((floor(&ledger), ledger.mark(None).position), (0, 1));
    assert_eq!(ledger.decide_and_append(|state| (None, state.fenced_up_to.0)).unwrap(), (1, 0));
}

#[test]
fn ledger_readers_do_not_wait_for_the_disk() {
    let file = LossyFile::default();
    let ledger = open(&file).unwrap();
    let (hangs, end) = file.block_next_sync();
    std::thread::scope(|scope| {
        scope.spawn(|| ledger.append(promised(1)).unwrap());
        hangs.recv().unwrap();
        let (say, said) = std::sync::mpsc::channel();
        let ledger = &ledger;
        scope.spawn(move || {
            let reports = ledger.recent_reports(0, 9);
            say.send((floor(ledger), ledger.mark(None).position, ledger.stale_reason(), reports))
        });
        let seen = said.recv_timeout(std::time::Duration::from_secs(60));
        drop(end);
        assert_eq!(seen, Ok((0, 1, None, Some((Vec::new(), 1)))));
    });
    assert_eq!(floor(&ledger), 1);
}

#[test]
fn illegal_entries_are_not_written_and_strangers_ledgers_not_used() {
    let file = LossyFile::default();
    let ledger = open(&file).unwrap();
    let second =
        EntryBody::Created { ledger: "x".parse().unwrap(), host: "host43".parse().unwrap() };
    assert!(matches!(ledger.append(second).unwrap_err(), Error::Illegal(_)));
    assert_eq!(ledger.position(), 1);
    let EntryBody::Promised { authority, .. } = promised(1) else { unreachable!() };
    ledger.append(EntryBody::Welcomed { authority, membership: 5 }).unwrap();
    let EntryBody::Promised { authority, .. } = promised(2) else { unreachable!() };
    assert!(ledger.append(EntryBody::Welcomed { authority, membership: 4 }).is_err());
    let term = ledger.decide_and_append(|state| (None, state.authority.as_ref().map(|it| it.term)));
    assert_eq!(term.unwrap().1, Some(Term(1)), "half of it was taken");
    let other = "host44".parse().unwrap();
    let error =
        Ledger::open_with_storage(Box::new(file), Path::new("/s/ledger"), &other).unwrap_err();
    assert!(matches!(error, Error::Stranger { .. }), "{error}");
}

#[test]
fn newer_forms_are_refused_with_their_number() {
    let file = LossyFile::default();
    drop(open(&file).unwrap());
    let mut bytes = file.durable_bytes();
    bytes[8] = 3;
    let error = open(&LossyFile::from_bytes(bytes)).unwrap_err();
    assert!(matches!(error, Error::Newer { found: 3, known: 2, .. }), "{error}");
}

#[test]
fn a_directory_lock_has_only_one_holder() {
    let folder = tempfile::tempdir().unwrap();
    let server = folder.path().join("server");
    std::fs::create_dir(&server).unwrap();
    let missing = folder.path().join("missing");
    let held = Locks::acquire(folder.path(), [server.as_path(), missing.as_path()]).unwrap();
    let other = tempfile::tempdir().unwrap();
    for (state, installation) in [(folder.path(), other.path()), (other.path(), server.as_path())] {
        let error = Locks::acquire(state, [installation]).unwrap_err();
        assert_eq!(error.code(), Code::AgentLocked);
    }
    drop(held);
    Locks::acquire(folder.path(), [server.as_path()]).unwrap();
}

#[test]
fn a_real_file_is_written_and_read_again() {
    let folder = tempfile::tempdir().unwrap();
    let host = "host43".parse().unwrap();
    let id = {
        let ledger = Ledger::open(folder.path(), &host).unwrap();
        ledger.reserve(LOCK_ROOM).unwrap();
        ledger.append(long(1)).unwrap();
        ledger.id().clone()
    };
    assert_eq!(peek(folder.path()).unwrap().fenced_up_to.0, 1);
    let again = Ledger::open(folder.path(), &host).unwrap();
    assert_eq!((again.id(), floor(&again)), (&id, 1));
    // Beside a host agent that works on it, and where there is none.
    assert_eq!(peek(folder.path()).unwrap().fenced_up_to.0, 1);
    assert_eq!(peek(&folder.path().join("none")).unwrap().position, 0);
}

#[test]
fn reports_are_given_again_from_any_position() {
    use grayfin_agent_core::entries::{Order, OrderResponse};
    let file = LossyFile::default();
    let ledger = open(&file).unwrap();
    let state = SequenceState::Closed;
    let total = RECENT as u64 + 20;
    for number in 1..=total {
        let order = Box::new(Order {
            authority: LeaderEpoch {
                group: "g".to_owned(),
                incarnation: Incarnation(1),
                term: Term(1),
            },
            cluster: "trade".parse().unwrap(),
            number: grayfin_types::OrderNumber(number),
            token: Token(number),
            rollout: "r".parse().unwrap(),
            task: Task::Close,
        });
        let answer = OrderResponse::accept(Some(state.clone()));
        ledger.append(EntryBody::Ordered { order, answer, boot_id: "b".to_owned() }).unwrap();
    }
    for ledger in [ledger, open(&file).unwrap()] {
        let (all, upto) = ledger.reports_after(0, usize::MAX).unwrap();
        assert_eq!((all.len() as u64, upto), (total, total + 1));
        let (some, upto) = ledger.reports_after(5, 3).unwrap();
        let places: Vec<_> = some.iter().map(|r| r.position).collect();
        assert_eq!((places.as_slice(), upto), (&[6, 7, 8][..], 8));
        let (last, _) = ledger.reports_after(total, 9).unwrap();
        assert_eq!(last.len(), 1);
        assert!(ledger.reports_after(total + 1, 9).unwrap().0.is_empty());
    }
}

#[test]
fn the_running_hash_tells_an_old_copy_that_grew_again_and_is_found_again() {
    let file = LossyFile::default();
    let ledger = open(&file).unwrap();
    ledger.append(promised(1)).unwrap();
    let copy = LossyFile::from_bytes(file.durable_bytes());
    for token in 2..=5 {
        ledger.append(promised(token)).unwrap();
    }
    let known = ledger.mark(None);
    assert_eq!((known.position, known.chain.len()), (6, 32));
    assert_eq!(open(&LossyFile::from_bytes(file.durable_bytes())).unwrap().mark(None), known);
    // The copy grows beyond the known length, with other promises.
    let old = open(&copy).unwrap();
    assert_eq!(old.mark(Some(2)), ledger.mark(Some(2)), "so far they are one");
    for token in 3..=8 {
        old.append(promised(token)).unwrap();
    }
    assert!(old.position() > known.position);
    assert_ne!(old.mark(Some(6)), known);
    assert_eq!(ledger.mark(Some(7)).chain, "", "nothing stands there");
    let reports = ledger.reports_after(0, 9).unwrap().0;
    assert!(reports.iter().all(|r| r.chain == ledger.mark(Some(r.position)).chain));
}

#[test]
fn a_readmission_raises_the_floor_for_good() {
    let file = LossyFile::default();
    let ledger = open(&file).unwrap();
    ledger.append(promised(1)).unwrap();
    let EntryBody::Promised { authority, .. } = promised(1) else { unreachable!() };
    let readmit = grayfin_types::lost_state::Readmit {
        act_id: "a".to_owned(),
        fenced_up_to: Token(9),
        closes: None,
        orders: [].into(),
        forget: true,
    };
    ledger.append(EntryBody::Readmitted { readmit, authority }).unwrap();
    assert_eq!(floor(&open(&file).unwrap()), 9);
}

#[test]
fn fail_point_names_are_unique_and_cover_every_step() {
    let names = fail_points();
    let unique: BTreeSet<_> = names.iter().collect();
    assert_eq!(unique.len(), names.len());
    for step in Step::ALL {
        for name in [
            format!("ledger.started.{step}.before"),
            format!("ledger.finished.{step}.torn"),
            format!("act.execute.{step}.after"),
        ] {
            assert!(names.contains(&name), "{name}");
        }
    }
}
