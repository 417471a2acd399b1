//! Why a command is refused, where the text names another one to type.

use std::fmt::Display;

use grayfin_types::{ClusterId, HostId, RolloutId, Token, rollout::RolloutState};

use crate::state::joining::TOKENS_KEPT;

pub(crate) const TAKE_ANOTHER_TURN: &str = "`grayfin turn` takes another one";

pub(crate) const TOKEN_EXPIRED: &str =
    "the join token has expired: `grayfin token create` makes a new one";

pub(crate) const TOKEN_OF_COORDINATOR: &str = "the join token is for a coordinator: `grayfin setup --join HOST:PORT` takes \
                     it";

pub(crate) const TOKEN_OF_HOST: &str = "the join token is for a host: `grayfin token create --coordinator` makes one \
                     for a coordinator";

pub(crate) fn no_such_host(host: impl Display) -> String {
    format!("there is no host `{host}`: `grayfin hosts` lists all")
}

pub(crate) fn turn_has_no_action(id: &RolloutId) -> String {
    format!("a turn upgrades nothing: `grayfin explain {id}` names the commands")
}

pub(crate) fn failed_host_is_open(id: &RolloutId) -> String {
    format!(
        "say first what becomes of the host that failed: `grayfin explain {id}` names \
                     the commands"
    )
}

pub(crate) fn host_has_no_undo(host: &HostId, id: &RolloutId) -> String {
    format!(
        "`{host}` is stopped and has no undo, so it is finished first: `grayfin rollout \
                 pause {id}`, and abort when it is up"
    )
}

pub(crate) fn skipped_host_may_be_down(host: &HostId, id: &RolloutId) -> String {
    format!(
        "nodes of `{host}` may be down, so it cannot be left out: `grayfin explain \
                     {id}` says how it comes up"
    )
}

pub(crate) fn nothing_to_undo(host: &HostId, id: &RolloutId) -> String {
    format!(
        "no step on `{host}` can be undone now: `grayfin explain {id}` names the \
                     commands"
    )
}

pub(crate) fn restart_has_no_rollback(id: &RolloutId) -> String {
    format!(
        "a restart replaces nothing that could roll back: `grayfin explain {id}` \
                     names the commands"
    )
}

pub(crate) fn loss_of_running_rollout(id: &RolloutId) -> String {
    format!(
        "the rollout has not ended: `grayfin rollout resume {id}` reads the rows again, \
                 `grayfin rollout abort {id}` ends it"
    )
}

pub(crate) fn host_is_soaking(id: &RolloutId) -> String {
    format!(
        "rollout {id} still checks it: let it pass its soak, or `grayfin rollout abort \
                 {id}` first"
    )
}

pub(crate) fn fix_and_resume(id: &RolloutId) -> String {
    format!("fix it, then `grayfin rollout resume {id}`")
}

pub(crate) fn retry_or_abort(id: &RolloutId) -> String {
    format!(
        "`grayfin rollout retry {id}`, or end the rollout with `grayfin rollout abort \
                 {id}`"
    )
}

pub(crate) fn too_many_tokens() -> String {
    format!(
        "there are {TOKENS_KEPT} tokens already: `grayfin token revoke` those \
                         that nobody needs"
    )
}

pub(crate) fn no_such_token(id: impl Display) -> String {
    format!("there is no join token `{id}`: `grayfin token list` shows all")
}

pub(crate) fn token_used(by: &str) -> String {
    format!(
        "the join token was used by `{by}`, and is good for one only: `grayfin token \
                 create` makes a new one"
    )
}

pub(crate) fn broken_lock_is_open(host: &HostId, rollout: &RolloutId) -> String {
    format!(
        "a lock of `{host}` was broken and is not closed yet: start the host and its \
                 agent, and it closes automatically; if the host had failed, `grayfin explain {rollout}` \
                 says what brings it up"
    )
}

pub(crate) fn rollout_is_active(id: &RolloutId, cluster: &ClusterId) -> String {
    format!(
        "rollout `{id}` of `{cluster}` has not ended: wait for it, or `grayfin rollout abort \
                     {id}`"
    )
}

pub(crate) fn wrong_lock_token(current: impl Display, token: Token) -> String {
    format!("the lock has fencing token {current}, not {token}: see `grayfin lock show`")
}

pub(crate) fn promise_is_missing(host: &HostId, id: &RolloutId, token: Token) -> String {
    format!(
        "the next lock still needs `{host}`'s promise: bring the host and its agent up, \
                 then `grayfin rollout abort {id}`; or, if it is switched off for good, `grayfin \
                 host declare-dead {host} --token {token}`"
    )
}

pub(crate) fn wrong_cluster_token(current: impl Display, token: Token) -> String {
    format!("the fencing token of its cluster is {current}, not {token}: see `grayfin lock show`")
}

pub(crate) fn cluster_is_busy(id: &RolloutId, cluster: &ClusterId, state: RolloutState) -> String {
    format!(
        "rollout `{id}` of `{cluster}` is {state}: wait for its end, or `grayfin rollout \
                     abort {id}`"
    )
}
