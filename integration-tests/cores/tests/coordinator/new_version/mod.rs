//! How the new version is judged.

pub(crate) mod data_loss;
pub(crate) mod feeds;
pub(crate) mod healthy_nights;
pub(crate) mod latency;
pub(crate) mod pipelines;
pub(crate) mod serving;
pub(crate) mod site_check;
pub(crate) mod stays_up;
pub(crate) mod subscriptions;
pub(crate) mod traffic;
pub(crate) mod unverified_rows;
pub(crate) mod writes;
