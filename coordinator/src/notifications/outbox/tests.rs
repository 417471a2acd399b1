//! The outbox against servers on loopback, by a clock that the test sets.

use std::{path::Path, sync::Arc};

use grayfin_types::rollout::RolloutState;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpListener,
};

use super::*;
use crate::notifiers::RawNotifyConfig;

const TICK: Duration = Duration::from_millis(500);

/// Does what the delivery loop does.
struct Sender {
    outbox: Outbox,
    settings: NotifyConfig,
    pending: Vec<Notification>,
    start: Instant,
    elapsed: Arc<Mutex<Duration>>,
}

impl Sender {
    fn new(config: &str, elapsed: Arc<Mutex<Duration>>) -> Self {
        let raw: RawNotifyConfig =
            toml::from_str(&format!("timeout_ms = 300000\n{config}")).unwrap();
        let settings = raw.validate(Path::new("/")).unwrap();
        Self {
            outbox: Outbox::default(),
            settings,
            pending: Vec::new(),
            start: Instant::now(),
            elapsed,
        }
    }

    fn queue(&mut self, cluster: &str, state: RolloutState) {
        let text = format!("The upgrade of {cluster} to 2.00.16.2 is {state}");
        let event =
            if state.is_final() { NotificationKind::Ended } else { NotificationKind::Halted };
        let notification = Notification::for_test(cluster.to_owned(), text, 0);
        self.pending.push(Notification {
            event,
            state: Some(state),
            cluster: cluster.parse().ok(),
            ..notification
        });
    }

    /// An alarm, or without a code its end.
    fn queue_alarm(&mut self, cluster: &str, id: &str, code: Option<Code>) {
        let event =
            if code.is_some() { NotificationKind::Waiting } else { NotificationKind::Resolved };
        let notification = Notification::for_test(id.to_owned(), id.to_owned(), 0);
        self.pending.push(Notification {
            event,
            code,
            cluster: cluster.parse().ok(),
            ..notification
        });
    }

    /// Lets time pass once at most `hanging` deliveries are in flight.
    async fn tick(&mut self, time: Duration, hanging: usize) {
        let message = &|notification: &Notification| Message::for_test(notification.clone());
        let ctx = DeliveryContext {
            settings: &self.settings,
            unsent: &DeliveryFailures::default(),
            message,
        };
        let now = self.start + *self.elapsed.lock();
        loop {
            let finished = self.outbox.advance(&ctx, &self.pending, now);
            self.pending.retain(|it| !finished.contains(&it.id));
            if self.outbox.in_flight.len() <= hanging {
                break;
            }
            let deadline = self.start + Duration::from_secs(120);
            let next = tokio::time::timeout_at(deadline, self.outbox.in_flight.join_next_with_id());
            let joined = next.await.expect("a delivery hangs").unwrap();
            self.outbox.record(&ctx, joined, now);
        }
        *self.elapsed.lock() += time;
    }

    async fn drain(&mut self, tick: Duration) {
        for _ in 0..5_000 {
            self.tick(tick, 0).await;
        }
        assert_eq!(self.pending, []);
    }
}

/// Each request's time and body.
type Requests = Arc<Mutex<Vec<(Duration, String)>>>;

/// Gets all requests so far, and returns the status with any headers, and the body.
type Handler = fn(&[(Duration, String)]) -> (&'static str, &'static str);

/// Starts an HTTP server.
async fn serve(elapsed: &Arc<Mutex<Duration>>, answer: Handler) -> (String, Requests) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (url, requests) =
        (format!("'http://{}/'", listener.local_addr().unwrap()), Requests::default());
    let (elapsed, log) = (Arc::clone(elapsed), Arc::clone(&requests));
    tokio::spawn(async move {
        loop {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                stream.read_line(&mut head).await.unwrap();
            }
            let length = head.lines().find_map(|it| it.strip_prefix("content-length: ")).unwrap();
            let mut body = vec![0; length.parse().unwrap()];
            stream.read_exact(&mut body).await.unwrap();
            log.lock().push((*elapsed.lock(), String::from_utf8(body).unwrap()));
            let (status, body) = answer(&log.lock());
            let response =
                format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    });
    (url, requests)
}

const ACCEPTED: (&str, &str) = ("200 OK", r#"{"errcode":0}"#);
const TOO_FAST: (&str, &str) = ("200 OK", r#"{"errcode":130101,"errmsg":"send too fast"}"#);

/// DingTalk takes 20 messages a minute.
fn exceeds_dingtalk(requests: &[(Duration, String)]) -> bool {
    requests.windows(21).any(|it| it[20].0 - it[0].0 < Duration::from_secs(60))
}

#[tokio::test]
async fn a_halt_overtakes_a_hundred_successes_and_dingtalk_refuses_nothing() {
    let elapsed = Arc::default();
    let (robot, chat) =
        serve(&elapsed, |all| if exceeds_dingtalk(all) { TOO_FAST } else { ACCEPTED }).await;
    let (webhook, posted) = serve(&elapsed, |_| ACCEPTED).await;
    let mut sender = Sender::new(&format!("url = {webhook}\ndingtalk.url = {robot}"), elapsed);
    (0..100).for_each(|number| sender.queue(&format!("good{number}"), RolloutState::Succeeded));
    sender.tick(TICK, 0).await;
    assert_eq!(posted.lock().len(), 100, "a webhook gets every event, at once");
    let before = chat.lock().len();
    sender.queue("bad", RolloutState::Halted);
    sender.drain(TICK).await;
    let sent = chat.lock().clone();
    assert!(
        sent[before].1.contains("Grayfin: bad halted") && sent[before].0 <= Duration::from_secs(4),
        "{sent:?}"
    );
    assert!(
        sent.len() <= 10 && sent[0].1.contains("Grayfin: 12 rollouts have succeeded"),
        "{sent:?}"
    );
    for number in 0..100 {
        let named = sent.iter().filter(|(_, text)| text.contains(&format!("of good{number} to")));
        assert_eq!(named.count(), 1, "{number}");
    }

    // Halts are never merged.
    (0..50).for_each(|number| sender.queue(&format!("bad{number}"), RolloutState::Halted));
    sender.drain(TICK).await;
    let all = chat.lock();
    assert!(all.len() == sent.len() + 50 && !exceeds_dingtalk(&all), "{all:?}");
}

#[tokio::test]
async fn a_refusal_for_rate_rests_the_whole_channel_as_long_as_the_service_says() {
    let banned: Handler = |all| if all.len() == 1 { TOO_FAST } else { ACCEPTED };
    let busy: Handler =
        |all| if all.len() == 1 { ("429 Busy\r\nRetry-After: 90", "") } else { ("200 OK", "ok") };
    for (service, answer, seconds) in [("dingtalk", banned, 600), ("slack", busy, 90)] {
        let elapsed = Arc::default();
        let (url, requests) = serve(&elapsed, answer).await;
        let mut sender = Sender::new(&format!("{service}.url = {url}"), elapsed);
        sender.queue("good", RolloutState::Succeeded);
        sender.tick(TICK, 0).await;
        sender.queue("bad", RolloutState::Halted);
        sender.drain(TICK).await;
        let all = requests.lock();
        assert_eq!((all.len(), all[1].0.as_secs()), (3, seconds), "{all:?}");
        assert!(all[1].1.contains("bad") && all[2].1.contains("good"), "{all:?}");
    }
}

#[tokio::test]
async fn only_the_channel_that_failed_is_retried_and_not_for_ever() {
    let failing: Handler = |_| ("500 Broken", "");
    let recovering: Handler = |all| if all.len() < 3 { ("500 Broken", "") } else { ACCEPTED };
    for (answer, attempts) in [(failing, ATTEMPTS_MAX), (recovering, 3)] {
        let elapsed = Arc::default();
        let ((good, once), (bad, often)) =
            (serve(&elapsed, |_| ACCEPTED).await, serve(&elapsed, answer).await);
        let mut sender = Sender::new(&format!("url = {good}\nwecom.url = {bad}"), elapsed);
        sender.queue("a", RolloutState::Halted);
        sender.drain(Duration::from_secs(60)).await;
        assert_eq!((once.lock().len(), often.lock().len()), (1, attempts));
    }
}

/// The ID of each document that a webhook has got.
fn posted_ids(requests: &Requests) -> Vec<String> {
    let id = |body: &str| serde_json::from_str::<Notification>(body).unwrap().id;
    requests.lock().iter().map(|(_, body)| id(body)).collect()
}

#[tokio::test]
async fn the_end_of_an_alarm_overtakes_no_alarm_of_its_cluster_and_follows_no_later_one() {
    let fails_once: Handler = |all| if all.len() == 1 { ("500 Broken", "") } else { ACCEPTED };
    for (next_alarm, expected) in [
        (None, ["first", "other", "first", "end"]),
        (Some("next"), ["first", "other", "next", "first"]),
    ] {
        let elapsed = Arc::default();
        let (url, requests) = serve(&elapsed, fails_once).await;
        let mut sender = Sender::new(&format!("url = {url}"), elapsed);
        sender.queue_alarm("trade", "first", Some(Code::NodeLost));
        sender.tick(TICK, 0).await;
        sender.queue_alarm("trade", "end", None);
        sender.queue_alarm("risk", "other", None);
        sender.tick(TICK, 0).await;

        if let Some(id) = next_alarm {
            sender.queue_alarm("trade", id, Some(Code::NodeLost));
        }
        sender.drain(TICK).await;
        assert_eq!(posted_ids(&requests), expected);
    }
}

#[tokio::test]
async fn an_alarm_goes_before_all_else_on_a_channel_with_a_rate_limit() {
    let elapsed = Arc::default();
    let (url, requests) = serve(&elapsed, |_| ACCEPTED).await;
    let mut sender = Sender::new(&format!("wecom.url = {url}"), elapsed);
    sender.queue("risk", RolloutState::Halted);
    sender.queue_alarm("trade", "alarm", Some(Code::NodeLost));
    sender.drain(TICK).await;
    assert!(requests.lock()[0].1.contains("trade needs you"), "{:?}", requests.lock());
}

#[tokio::test]
async fn a_hung_notification_delays_no_other() {
    let command = "command = ['sh', '-c', 'read line; case $line in *slow*) sleep 600;; esac']";
    let mut sender = Sender::new(command, Arc::default());
    sender.queue("slow", RolloutState::Halted);
    sender.queue("quick", RolloutState::Halted);
    sender.tick(TICK, 1).await;
    assert_eq!(sender.pending.iter().map(|it| it.id.as_str()).collect::<Vec<_>>(), ["slow"]);
}

/// An SMTP server that refuses `gone@` for good, and `full@` the first time. Returns each mail with
/// its recipients.
async fn serve_mail(listener: TcpListener, mails: Arc<Mutex<Vec<(String, String)>>>) {
    for connection in 0..=u64::MAX {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        let (mut answer, mut recipients) = ("220 ready", String::new());
        while stream.write_all(format!("{answer}\r\n").as_bytes()).await.is_ok() {
            let mut line = String::new();
            if stream.read_line(&mut line).await.unwrap_or(0) == 0 {
                break;
            }
            if answer.starts_with("354") {
                while !line.ends_with("\r\n.\r\n") {
                    stream.read_line(&mut line).await.unwrap();
                }
                mails.lock().push((recipients.clone(), line.clone()));
            }
            answer = match line.trim().strip_prefix("RCPT TO:") {
                Some("<gone@a.example>") => "550 no such user",
                Some("<full@a.example>") if connection == 0 => "452 mailbox full",
                Some(recipient) => {
                    recipients.push_str(recipient);
                    "250 ok"
                }
                None if line.starts_with("DATA") => "354 continue",
                None => "250 ok",
            };
        }
    }
}

#[tokio::test]
async fn mail_reaches_each_good_recipient_once_and_the_others_are_named() {
    let (listener, mails) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::default());
    let config = format!(
        "[mail]\nserver = '{}'\nsecurity = 'none'\nfrom = 'g@a.example'\nto = ['gone@a.example', \
         'dba@a.example', 'full@a.example']",
        listener.local_addr().unwrap()
    );
    tokio::spawn(serve_mail(listener, Arc::clone(&mails)));
    let mut sender = Sender::new(&config, Arc::default());
    sender.queue("trade", RolloutState::Halted);
    let message = Message::for_test(sender.pending[0].clone());
    for _ in 0..2 {
        sender.tick(Duration::from_secs(60), 0).await;
    }
    assert_eq!(sender.pending, [], "a dead address is not retried");
    let sent = mails.lock().clone();
    let recipients: Vec<&str> = sent.iter().map(|(to, _)| to.as_str()).collect();
    assert_eq!(recipients, ["<dba@a.example>", "<full@a.example>"]);
    for header in ["Message-ID: <trade.grayfin@a.example>\r\n", "MIME-Version: 1.0\r\n", "Date: "] {
        assert!(sent[0].1.contains(header), "no {header} in {}", sent[0].1);
    }
    let error =
        sender.settings.ways[0].send(&message, &[], sender.settings.limit).await.unwrap_err();
    assert_eq!(error.why, "it refused gone@a.example (550); the other recipients have it");
}
