//! The site is told: by a command, a webhook, a chat's robot and by mail, each event, also after a coordinator that ended.

use std::{
    fs,
    path::Path,
    sync::{Arc, Mutex, atomic::Ordering},
};

use grayfin_coordinator::{config::Config, notifiers::RawNotifyConfig, serve::CoordinatorHandle};
use grayfin_language::Language;
use grayfin_types::notifications::{Notification, NotificationKind};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpListener,
};

use crate::{
    cli::grayfin,
    common::{self, until},
    coordinator::configuration,
    language::english_in,
    rollout::Lab,
    world::NEW,
};

/// What a webhook was sent: the first line, and the body.
pub type Posted = Arc<Mutex<Vec<(String, String)>>>;

/// Answers one request after the other, each with the next status and body; the last one stays.
pub async fn listen(listener: TcpListener, posted: Posted, answers: [(&str, &str); 2]) {
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        let mut stream = BufReader::new(stream);
        let (mut first, mut length) = (String::new(), 0);
        stream.read_line(&mut first).await.unwrap();
        loop {
            let mut line = String::new();
            stream.read_line(&mut line).await.unwrap();
            let line = line.trim().to_ascii_lowercase();
            if let Some(value) = line.strip_prefix("content-length:") {
                length = value.trim().parse().unwrap();
            }
            if line.is_empty() {
                break;
            }
        }
        let mut body = vec![0; length];
        stream.read_exact(&mut body).await.unwrap();
        let count = {
            let mut posted = posted.lock().unwrap();
            posted.push((first.trim().to_owned(), String::from_utf8(body).unwrap()));
            posted.len()
        };
        let (status, body) = answers[count.min(2) - 1];
        let answer = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        stream.get_mut().write_all(answer.as_bytes()).await.unwrap();
    }
}

pub fn with(lab: &Lab, notify: &str) -> Config {
    let raw: RawNotifyConfig = toml::from_str(notify).unwrap();
    let notify = Some(raw.validate(Path::new("/")).unwrap());
    Config { notify, ..configuration(&lab.pki, lab.dir.path(), lab.port) }
}

fn heard(file: &Path) -> Vec<Notification> {
    let text = fs::read_to_string(file).unwrap_or_default();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn the_end_of_a_rollout_reaches_the_site_once() {
    let lab = Lab::new();
    let file = lab.dir.path().join("heard");
    let command = format!("command = [\"sh\", \"-c\", \"cat >> {}\"]", file.display());
    common::process(async {
        let (running, _fakes) = lab.up_with(with(&lab, &command)).await;
        let rollout = lab.begin("wish").await;
        until("the end to be told", || (heard(&file).len() > 1).then_some(())).await;
        let [_test, ended] = &heard(&file)[..] else { panic!("{:?}", heard(&file)) };
        assert_eq!(ended.event, NotificationKind::Ended);
        assert_eq!(ended.rollout.as_ref().map(ToString::to_string), Some(rollout));
        assert!(ended.text.contains("is done"), "{}", ended.text);
        let ctx = running.context();
        until("that to be recorded", || {
            ctx.store.state().notifications.pending.is_empty().then_some(())
        })
        .await;
        running.stop().await.unwrap();
    });
    common::process(async {
        let (running, _fakes) = lab.up_with(with(&lab, &command)).await;
        // Something else that is told shows that there was time for it.
        let tried = grayfin(&lab, &["notify", "test"]).await.expect(0);
        assert!(tried.out.contains("command sh: told"), "{}", tried.out);
        let events: Vec<NotificationKind> =
            heard(&file).iter().map(|notification| notification.event).collect();
        assert_eq!(
            events,
            [NotificationKind::Test, NotificationKind::Ended, NotificationKind::Test]
        );
        running.stop().await.unwrap();
    });
}

/// As where the service may not do what the command needs: nobody would know that nobody was told.
#[test]
fn a_notice_that_did_not_go_out_is_seen_where_people_look() {
    let lab = Lab::new();
    let command = "command = [\"sh\", \"-c\", \"echo maildrop: no rights >&2; exit 75\"]";
    common::process(async {
        let (running, _fakes) = lab.up_with(with(&lab, command)).await;
        let rollout = lab.begin("wish").await;
        let ctx = running.context();
        let id = rollout.parse().unwrap();
        until("a notification to fail", || ctx.has_delivery_failure(&id).then_some(())).await;
        for command in [&["rollout", "status", &rollout][..], &["explain", &rollout]] {
            let said = grayfin(&lab, command).await.expect(0).out;
            let said = said.split_whitespace().collect::<Vec<_>>().join(" ");
            for words in ["You were not told of this: command sh: ", "maildrop: no rights"] {
                assert!(said.contains(words), "no `{words}` in {said}");
            }
        }
        let tried = grayfin(&lab, &["notify", "test"]).await.expect(1);
        assert!(tried.err.contains("can gain no rights"), "{}", tried.err);
        running.stop().await.unwrap();
    });
}

#[test]
fn a_start_tests_only_the_channel_that_is_not_known_to_work_and_mentions_nobody() {
    let lab = Lab::new();
    let file = lab.dir.path().join("heard");
    common::process(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, posted) = (listener.local_addr().unwrap(), Posted::default());
        tokio::spawn(listen(listener, Arc::clone(&posted), [("403 Forbidden", ""); 2]));
        let channels = format!(
            "command = ['sh', '-c', 'cat >> {}']\n[wecom]\nurl = 'http://{address}/'\nmention = ['ann']",
            file.display()
        );
        let (running, _fakes) = lab.up_with(with(&lab, &channels)).await;
        grayfin(&lab, &["notify", "test"]).await.expect(1);

        let preflight = ["preflight", "--to", NEW, "--canary", "off"];
        let screen = grayfin(&lab, &preflight).await.expect(0).out;
        let screen = screen.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(screen.contains("the last message through `wecom 127.0.0.1:"), "{screen}");
        assert_eq!(posted.lock().unwrap().len(), 2, "preflight sends nothing");

        let start = ["rollout", "start", "--to", NEW, "--canary", "off", "--yes"];
        let warning = grayfin(&lab, &start).await.expect(0).err;
        assert!(warning.contains("the last message through `wecom"), "{warning}");
        assert!(warning.contains("403") && !warning.contains("command"), "{warning}");

        let mentions = |(_, body): &(String, String)| body.contains("mentioned_list");
        let mentions = Vec::from_iter(posted.lock().unwrap().iter().take(3).map(mentions));
        assert_eq!(mentions, [true, false, false]);
        assert_eq!(heard(&file).iter().filter(|it| it.event == NotificationKind::Test).count(), 1);
        running.stop().await.unwrap();
    });
}

#[test]
fn a_chat_that_refuses_a_mention_gets_the_message_without_it_and_the_refusal_stays_visible() {
    let lab = Lab::new();
    common::process(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, posted) = (listener.local_addr().unwrap(), Posted::default());
        let answers = [("200 OK", r#"{"errcode":450103}"#), ("200 OK", r#"{"errcode":0}"#)];
        tokio::spawn(listen(listener, Arc::clone(&posted), answers));
        let robot = format!("[dingtalk]\nurl = 'http://{address}/'\nmention = ['all']");
        let (running, _fakes) = lab.up_with(with(&lab, &robot)).await;

        let refusal = grayfin(&lab, &["notify", "test"]).await.expect(1).out;
        let mentions =
            Vec::from_iter(posted.lock().unwrap().iter().map(|it| it.1.contains("isAtAll")));
        assert_eq!(mentions, [true, false]);
        assert!(refusal.contains("450103") && refusal.contains("`mention`"), "{refusal}");

        // The start's test mentions nobody, and arrives.
        let start = ["rollout", "start", "--to", NEW, "--canary", "off", "--yes"];
        let warning = grayfin(&lab, &start).await.expect(0).err;
        assert!(warning.contains("450103"), "{warning}");

        grayfin(&lab, &["notify", "test"]).await.expect(0);
        running.stop().await.unwrap();
    });
}

#[test]
fn a_coordinator_that_must_exit_says_so_once_and_urgently_during_a_rollout() {
    let lab = Lab::new();
    let file = lab.dir.path().join("heard");
    common::process(async {
        let command = format!("command = ['sh', '-c', 'cat >> {}']", file.display());
        let (running, _fakes) = lab.up_with(with(&lab, &command)).await;
        lab.fakes.iter().for_each(|fake| fake.refuses.store(true, Ordering::Relaxed));
        lab.begin("wish").await;
        running.store().close().await.unwrap();
        for _ in 0..2 {
            grayfin_coordinator::notifications::notify_exit(running.context(), "the disk is full")
                .await;
        }

        let text = fs::read_to_string(&file).unwrap();
        let exits = Vec::from_iter(text.lines().filter(|it| it.contains("the disk is full")));
        assert!(matches!(exits.as_slice(), [exit] if exit.contains(r#""urgent":true"#)), "{text}");
    });
}

#[test]
fn a_webhook_that_fails_is_named_and_its_secrets_are_told_to_nobody() {
    let lab = Lab::new();
    common::process(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let posted = Posted::default();
        tokio::spawn(listen(listener, Arc::clone(&posted), [("503 Busy", ""), ("200 OK", "")]));
        let url = format!("url = \"http://127.0.0.1:{port}/hook?key=s3cret\"");
        let (running, _fakes) = lab.up_with(with(&lab, &url)).await;
        let failed = grayfin(&lab, &["notify", "test"]).await.expect(1);
        assert!(failed.out.contains("it answered 503"), "{}", failed.out);
        assert!(!failed.out.contains("s3cret") && !failed.err.contains("s3cret"));
        let told = grayfin(&lab, &["notify", "test"]).await.expect(0);
        assert!(told.out.contains(&format!("webhook 127.0.0.1:{port}: told")), "{}", told.out);
        let all = posted.lock().unwrap().clone();
        assert_eq!(all.len(), 2);
        for (first, body) in all {
            assert_eq!(first, "POST /hook?key=s3cret HTTP/1.1");
            let notification: Notification = serde_json::from_str(&body).unwrap();
            assert_eq!(notification.event, NotificationKind::Test);
        }
        running.stop().await.unwrap();

        let running: CoordinatorHandle = lab.up().await.0;
        let nobody = grayfin(&lab, &["notify", "test"]).await.expect(1);
        assert!(nobody.out.contains("coordinator.toml has no `[notify]`"), "{}", nobody.out);
        running.stop().await.unwrap();
    });
}

#[test]
fn an_undelivered_notification_is_sent_by_the_next_leader_with_the_same_id() {
    let lab = Lab::new();
    let posted = Posted::default();
    for count in 1..=2 {
        common::process(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("url = \"http://{}/hook\"", listener.local_addr().unwrap());
            let status = if count == 1 { "503 Busy" } else { "200 OK" };
            tokio::spawn(listen(listener, Arc::clone(&posted), [(status, ""); 2]));
            let (running, _fakes) = lab.up_with(with(&lab, &url)).await;
            if count == 1 {
                lab.begin("wish").await;
            }
            // The first request is the test at the start.
            let there = || (posted.lock().unwrap().len() > count).then_some(());
            until("the end to be posted", there).await;
            if count == 2 {
                let pending = || running.context().store.state().notifications.pending.len();
                until("that to be recorded", || (pending() == 0).then_some(())).await;
            }
            running.stop().await.unwrap();
        });
    }
    let id = |(_, body): &(String, String)| serde_json::from_str::<Notification>(body).unwrap().id;
    let ids: Vec<String> = posted.lock().unwrap().iter().skip(1).map(id).collect();
    assert_eq!((ids.len(), &ids[0]), (2, &ids[1]), "the first one was answered with an error");
}

#[test]
fn a_robot_behind_a_proxy_is_told_what_a_person_needs_and_its_refusal_is_one() {
    let lab = Lab::new();
    common::process(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (proxy, posted) = (listener.local_addr().unwrap(), Posted::default());
        let answers = [
            ("200 OK", r#"{"errcode":310000,"errmsg":"sign not match"}"#),
            ("200 OK", r#"{"errcode":0}"#),
        ];
        tokio::spawn(listen(listener, Arc::clone(&posted), answers));
        let secret = lab.pki.dir().join("secret");
        fs::write(&secret, "SECabc\n").unwrap();
        let robot = format!(
            "wait_ms = 1000\n[dingtalk]\nurl = 'http://127.0.0.1:9/send?access_token=s3cret'\nproxy = 'http://{proxy}'\nkeyword = '告警'\nsecret_file = '{}'",
            secret.display()
        );
        let (running, _fakes) = lab.up_with(with(&lab, &robot)).await;
        let refused = grayfin(&lab, &["notify", "test"]).await.expect(1).out;
        assert!(
            refused.contains("refused with code 310000") && refused.contains("sign not match"),
            "{refused}"
        );
        lab.fakes.iter().for_each(|fake| fake.refuses.store(true, Ordering::Relaxed));
        let id = lab.begin("wish").await;
        let of_promise = |(_, body): &&(String, String)| body.contains("does not agree");
        let told = || posted.lock().unwrap().iter().find(of_promise).cloned();
        let (first, body) = until("the wait to be told", told).await;
        assert!(
            first.starts_with("POST http://127.0.0.1:9/send?access_token=s3cret&timestamp=")
                && first.contains("&sign=")
        );
        let body: serde_json::Value = serde_json::from_str(&body).unwrap();
        let text = body["text"]["content"].as_str().unwrap();
        assert!(text.starts_with("告警\nGrayfin: trade waits\n"), "{text}");
        for words in [
            "The database serves",
            "It can wait until the morning",
            "To do: ",
            &format!("`grayfin explain {id}`"),
        ] {
            assert!(text.contains(words), "no `{words}` in {text}");
        }
        running.stop().await.unwrap();
    });
}

#[test]
fn a_chat_is_told_in_the_sites_language_and_a_program_in_english() {
    let lab = Lab::new();
    common::process(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, posted) = (listener.local_addr().unwrap(), Posted::default());
        tokio::spawn(listen(listener, Arc::clone(&posted), [("200 OK", r#"{"errcode":0}"#); 2]));
        let ways =
            format!("wait_ms = 1000\nurl = 'http://{address}/'\nwecom.url = 'http://{address}/'");
        let config = Config { language: Language::Chinese, ..with(&lab, &ways) };
        let (running, _fakes) = lab.up_with(config).await;
        lab.fakes.iter().for_each(|fake| fake.refuses.store(true, Ordering::Relaxed));
        lab.begin("wish").await;
        let told = |words: &str| {
            let all = posted.lock().unwrap();
            all.iter().map(|it| &it.1).find(|it| it.contains("db") && it.contains(words)).cloned()
        };
        assert!(until("the program to be told", || told("\"form\"")).await.is_ascii());
        let chat = until("the chat to be told", || told("msgtype")).await;
        let chat: serde_json::Value = serde_json::from_str(&chat).unwrap();
        let text = chat["text"]["content"].as_str().unwrap();
        assert!(text.starts_with("Grayfin: trade 等待\n") && english_in(text).is_none(), "{text}");
        running.stop().await.unwrap();
    });
}

/// A mail server that knows nobody at first. Returns the first letter that it takes.
async fn take_letter(listener: TcpListener) -> String {
    let mut letter = String::new();
    for recipient in ["550 no such user", "250 ok"] {
        let (stream, _) = listener.accept().await.unwrap();
        let mut stream = BufReader::new(stream);
        let mut answer = "220 ready";
        while stream.write_all(format!("{answer}\r\n").as_bytes()).await.is_ok() {
            let mut line = String::new();
            if stream.read_line(&mut line).await.unwrap_or(0) == 0 {
                break;
            }
            while answer.starts_with("354") && !line.ends_with("\r\n.\r\n") {
                stream.read_line(&mut line).await.unwrap();
                letter.clone_from(&line);
            }
            answer = match line.get(..4) {
                Some("RCPT") => recipient,
                Some("DATA") => "354 continue",
                Some(_) | None => "250 ok",
            };
        }
    }
    letter
}

#[test]
fn a_mail_counts_when_the_server_has_taken_it() {
    let lab = Lab::new();
    common::process(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = listener.local_addr().unwrap();
        let letter = tokio::spawn(take_letter(listener));
        let mail = format!(
            "[mail]\nserver = '{server}'\nsecurity = 'none'\nfrom = 'g@a.example'\nto = ['dba@a.example']"
        );
        let (running, _fakes) = lab.up_with(with(&lab, &mail)).await;
        let refused = grayfin(&lab, &["notify", "test"]).await.expect(1).out;
        assert!(refused.contains("it refused every recipient: dba@a.example (550)"), "{refused}");
        grayfin(&lab, &["notify", "test"]).await.expect(0);
        let letter = letter.await.unwrap();
        for words in ["Subject: Grayfin: a test", "To: dba@a.example", "can send you notifications"]
        {
            assert!(letter.contains(words), "no `{words}` in {letter}");
        }
        running.stop().await.unwrap();
    });
}
