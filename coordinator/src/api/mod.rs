//! The public gRPC API, `grayfin.api.v1`: an adapter over the handlers that the command line calls,
//! which also check roles. With it come the standard health and reflection services.

mod errors;
mod requests;
mod responses;
mod service;

use std::{convert::Infallible, sync::Arc, time::Duration};

use grayfin_proto::{MESSAGE_MAX, wire::documents::REQUEST_MAX};
use tonic::service::Routes;
use tonic_health::{ServingStatus, server::HealthReporter};

use self::{
    errors::WithErrorInfo,
    service::ApiService,
    v1::{
        cluster_service_server::{self, ClusterServiceServer},
        rollout_service_server::{self, RolloutServiceServer},
    },
};
use crate::{auth::AuthLayer, context::CoordinatorContext, operators::OperatorService};

/// Messages and services generated from `proto/api`. They use `tonic_prost::ProstCodec`.
#[allow(unreachable_pub, clippy::all, clippy::allow_attributes, reason = "generated")]
#[allow(
    clippy::large_futures,
    clippy::or_fun_call,
    clippy::wildcard_enum_match_arm,
    clippy::use_self,
    clippy::semicolon_if_nothing_returned,
    clippy::allow_attributes_without_reason,
    let_underscore_drop,
    unused_qualifications,
    reason = "generated"
)]
pub mod v1 {
    tonic::include_proto!("grayfin.api.v1");
}

/// How soon the health service follows a change of leadership.
const HEALTH_INTERVAL: Duration = Duration::from_millis(250);

/// The API's routes, and the future that keeps their health up to date.
pub(crate) fn routes(
    ctx: &Arc<CoordinatorContext>,
    operators: OperatorService,
) -> (Routes, impl Future<Output = Infallible> + use<>) {
    let api = ApiService::new(ctx, operators);
    let clusters = ClusterServiceServer::new(api.clone())
        .max_decoding_message_size(REQUEST_MAX)
        .max_encoding_message_size(MESSAGE_MAX);
    let rollouts = RolloutServiceServer::new(api)
        .max_decoding_message_size(REQUEST_MAX)
        .max_encoding_message_size(MESSAGE_MAX);

    let (reporter, health) = tonic_health::server::health_reporter();
    // Many clients know only `v1alpha`.
    let v1 = reflection().build_v1().expect("the descriptors are valid");
    let v1alpha = reflection().build_v1alpha().expect("the descriptors are valid");

    let store = &ctx.store;
    let routes = Routes::new(WithErrorInfo(AuthLayer::for_users(clusters, store)))
        .add_service(WithErrorInfo(AuthLayer::for_users(rollouts, store)))
        .add_service(AuthLayer::for_users(health.max_decoding_message_size(REQUEST_MAX), store))
        .add_service(AuthLayer::for_users(v1.max_decoding_message_size(REQUEST_MAX), store))
        .add_service(AuthLayer::for_users(v1alpha.max_decoding_message_size(REQUEST_MAX), store));
    (routes, report_health(Arc::clone(ctx), reporter))
}

/// It describes the public services only, and the details of their errors.
fn reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(include_bytes!(concat!(env!("OUT_DIR"), "/api.bin")))
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
}

/// The server as a whole always serves; the API's services only on the leader.
async fn report_health(ctx: Arc<CoordinatorContext>, reporter: HealthReporter) -> Infallible {
    let mut reported = None;
    loop {
        let status =
            if ctx.is_driving() { ServingStatus::Serving } else { ServingStatus::NotServing };
        if reported.replace(status) != Some(status) {
            for name in [cluster_service_server::SERVICE_NAME, rollout_service_server::SERVICE_NAME]
            {
                reporter.set_service_status(name, status).await;
            }
        }
        tokio::time::sleep(HEALTH_INTERVAL).await;
    }
}
