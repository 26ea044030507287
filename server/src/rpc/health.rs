//! Provides `grpc.health.v1` and server reflection for load balancers, kubelets and grpcurl. The
//! node supplies the health status.

use coracle_proto::FILE_DESCRIPTOR_SET;
use coracle_proto::v1::{feed_service_server, kv_service_server, queue_service_server};
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::{Health as HealthApi, HealthServer};
use tonic_health::server::{HealthReporter, health_reporter};
use tonic_reflection::server::{v1, v1alpha};

use super::request_bytes::SMALL_BYTES_MAX;

/// Default service name: serving while the node is alive and not stopping. It ignores readiness, or
/// a kubelet's `livenessProbe` would kill nodes during log replay.
const PROCESS: &str = "";
/// For a kubelet's `livenessProbe`.
const LIVENESS: &str = "liveness";
/// The alias of the data service for a kubelet's `readinessProbe`.
const READINESS: &str = "readiness";

/// Health status of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HealthStatus {
    /// Whether the process works. Stays true during quorum loss, a full disk or log replay, since a
    /// restart would not help.
    pub alive: bool,
    /// Whether the node should get requests.
    pub ready: bool,
    /// Whether shutdown has begun.
    pub stopping: bool,
}

/// Publisher of the node's health status.
#[derive(Clone)]
pub struct Health(HealthReporter);

impl Health {
    /// Creates the reporter and its service, initially alive but not ready.
    pub async fn new() -> (Health, HealthServer<impl HealthApi>) {
        let (reporter, server) = health_reporter();
        let health = Health(reporter);
        health.set(HealthStatus { alive: true, ready: false, stopping: false }).await;
        (health, server.max_decoding_message_size(SMALL_BYTES_MAX))
    }

    /// Publishes a new status.
    pub async fn set(&self, health: HealthStatus) {
        let HealthStatus { alive, ready, stopping } = health;
        let ready = ready && !stopping;
        for (service, serving) in [
            (kv_service_server::SERVICE_NAME, ready),
            (feed_service_server::SERVICE_NAME, ready),
            (queue_service_server::SERVICE_NAME, ready),
            (READINESS, ready),
            (PROCESS, alive && !stopping),
            (LIVENESS, alive),
        ] {
            let status = if serving { ServingStatus::Serving } else { ServingStatus::NotServing };
            self.0.set_service_status(service, status).await;
        }
    }
}

/// Builds both versions of the reflection service; grpcurl still tries the older one first.
pub fn reflection() -> (
    v1::ServerReflectionServer<impl v1::ServerReflection>,
    v1alpha::ServerReflectionServer<impl v1alpha::ServerReflection>,
) {
    let builder = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            // Types of the error details.
            .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
    };
    let why_valid = "the descriptors are generated, and a test compares them";
    (
        builder().build_v1().expect(why_valid).max_decoding_message_size(SMALL_BYTES_MAX),
        builder().build_v1alpha().expect(why_valid).max_decoding_message_size(SMALL_BYTES_MAX),
    )
}
