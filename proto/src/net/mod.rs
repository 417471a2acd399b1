//! Both ends of a gRPC connection.

pub mod client;
pub mod dial;
pub mod joining;
pub mod server;
