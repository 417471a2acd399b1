//! Scripts of sites read the documents that `--json` prints. What `d94d4b6` printed has the same
//! fields and words today, and perhaps more of them.

use grayfin_types::{
    events::Event,
    plan::PlanResponse,
    rollout::{Explanation, HostInfo, LockStatus, RolloutStatus},
};
use serde_json::{Value, json};

/// Returns the fields of an object, or the values of a list with their numbers.
fn parts(value: &Value) -> Vec<(String, Value)> {
    if let Value::Object(fields) = value {
        return fields.clone().into_iter().collect();
    }
    let values = value.as_array().into_iter().flatten().cloned().enumerate();
    values.map(|(at, value)| (at.to_string(), value)).collect()
}

/// Lists what a document had that another one lacks.
fn lost(before: &Value, now: &Value, place: &str) -> Vec<String> {
    let had = parts(before);
    if had.is_empty() {
        let same = before == now;
        return (!same).then(|| format!("{place}: {before} became {now}")).into_iter().collect();
    }
    let has = parts(now);
    let missing = had.iter().flat_map(|(name, value)| {
        let other = has.iter().find(|(other, _)| other == name).map(|(_, value)| value);
        let place = format!("{place}.{name}");
        other.map_or_else(|| vec![place.clone()], |other| lost(value, other, &place))
    });
    missing.collect()
}

/// Fails if a document loses something when a type reads it and writes it again.
macro_rules! stays {
    ($type:ty, $document:expr) => {{
        let before: Value = $document;
        let read: $type = serde_json::from_value(before.clone()).unwrap();
        let now = serde_json::to_value(read).unwrap();
        assert_eq!(lost(&before, &now, ""), Vec::<String>::new());
    }};
}

fn reason() -> Value {
    json!({ "code": "GF0207", "subject": "node1", "evidence": "down", "remedy": "start it" })
}

fn findings() -> Value {
    let decisions = [
        json!({ "decision": "go" }),
        json!({ "decision": "hold", "reasons": [reason()] }),
        json!({ "decision": "stop", "reasons": [reason()] }),
    ];
    let finding = |decision: Value| {
        let (gate, rule) = ("nodes-up", "S4");
        json!({ "gate": gate, "rule": rule, "decision": decision, "overridden": "why" })
    };
    decisions.into_iter().map(finding).collect()
}

fn canary() -> Value {
    json!({
        "state": "writing", "host": "db2", "sent": 9, "acknowledged": 8, "unknown": 1,
        "verified": 7, "lost": 0, "duplicates": 0, "retries": 1, "longest_gap_ms": 70,
        "writer_outage_ms": 0, "p50_ms": 3, "p99_ms": 40, "lost_examples": ["1-2"],
        "problem": "none",
    })
}

#[test]
fn documents_have_every_field_that_they_had() {
    let failed = json!({
        "state": "failed", "step": "start", "code": "GF0505", "message": "no", "first_start": true,
    });
    let host = |phase: Value, sequence: &Value| {
        json!({
            "host": "db1", "phase": phase, "sequence": sequence, "started_ms": 5, "ended_ms": 6,
            "backup": ["trade-1", 77],
        })
    };
    let phase = |name: &str| json!({ "phase": name });
    let phases =
        ["waiting", "staged", "granting", "recovering", "closing", "done", "skipped", "failed"];
    let mut hosts: Vec<Value> = phases.map(|name| host(phase(name), &failed)).into();
    let running = json!({ "state": "running", "step": "quiesce" });
    hosts.push(host(json!({ "phase": "working", "step": "quiesce" }), &running));
    stays!(
        RolloutStatus,
        json!({
            "id": "4f1c", "cluster": "trade", "target": "2.00.8.12", "plan_hash": "abc",
            "state": "halted", "hosts": hosts, "waiting": [reason()], "waiting_since_ms": 4,
            "canary": canary(), "leader_changes": 2, "last_seq": 17, "by": "ann",
            "started_ms": 1, "ended_ms": 9, "stale": false,
        })
    );
    stays!(
        HostInfo,
        json!({
            "host": "db1", "clusters": ["trade"], "connected": true, "agent_version": "0.1.0",
            "facts_age_ms": 12, "nodes": [["node1", "data node", "up", "2.00.8.12"]],
            "open_hold": 7,
            "problems": [{ "code": "GF0101", "subject": "agent.toml", "detail": "line 3" }],
        })
    );
    stays!(
        LockStatus,
        json!({
            "cluster": "trade", "token": 7, "host": "db1", "rollout": "4f1c", "state": "held",
            "promised": ["db2"], "awaited": ["db3"], "debts": ["recovery is suspended"],
        })
    );
    stays!(
        Explanation,
        json!({
            "rollout": "4f1c", "state": "running", "waiting": [reason()],
            "next": ["db2", "it is next"], "way_back": "yes",
            "way_forward": ["node1: start it"], "commands": ["grayfin hosts"],
            "gates": findings(),
        })
    );
    let plan = include_str!("../../../fuzzing/corpus/documents/plan-answer");
    let mut answer: Value = serde_json::from_str(plan).unwrap();
    // The changelog of 0.6.0 names these two. Neither had an effect.
    answer["plan"].as_object_mut().unwrap().remove("windows");
    answer["plan"]["policy"].as_object_mut().unwrap().remove("late_stop_ms");
    stays!(PlanResponse, answer);
}

#[test]
fn events_have_every_field_that_they_had() {
    for body in [
        json!({ "type": "gates", "host": "db1", "findings": findings() }),
        json!({ "type": "token_allotted", "host": "db1", "token": 7 }),
        json!({ "type": "promised", "host": "db2", "token": 7 }),
        json!({ "type": "granted", "host": "db1", "token": 7, "reason": "it is next" }),
        json!({
            "type": "go", "host": "db1", "token": 7, "action": "data nodes", "allowed": false,
            "reasons": [reason()],
        }),
        json!({ "type": "leader_changed", "from": "ctl1", "to": "ctl2" }),
        json!({ "type": "waiting", "reasons": [reason()] }),
        json!({ "type": "host_verified", "host": "db1", "soaked_ms": 60_000 }),
        json!({ "type": "released", "host": "db1", "token": 7 }),
        json!({ "type": "skipped", "host": "db1", "reason": "it is done" }),
        json!({ "type": "operator", "action": "break", "reason": "why" }),
        json!({ "type": "canary", "canary": canary() }),
        json!({ "type": "state", "state": "succeeded" }),
        json!({
            "type": "final_verification", "versions": [["node1", "data node", "2.00.8.12"]],
            "ok": true,
        }),
        json!({ "type": "lease", "coordinator": 2, "term": 5 }),
    ] {
        stays!(
            Event,
            json!({
                "rollout": "4f1c", "seq": 3, "at_ms": 5, "by": "ann", "body": body,
                "previous": "ab", "hash": "cd",
            })
        );
    }
}
