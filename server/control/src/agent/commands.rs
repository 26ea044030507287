//! Passes each command for this node to its handler.

use bytes::Bytes;
use coracle_proto::peer::backup_call::Kind as Call;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::{formats, peer};
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;

use crate::agent::Agent;
use crate::backup::find_changes;
use crate::leadership::meta_leader;
use crate::publisher::{receive_delta, receive_map};
use crate::reply::{encoded, records_failure, refused, respond};

impl Agent {
    /// Runs a command on this node. Boxed, because its future contains every handler.
    pub(crate) fn execute(&self, command: Kind) -> BoxFuture<'_, peer::CommandDone> {
        Box::pin(self.execute_unboxed(command))
    }

    async fn execute_unboxed(&self, command: Kind) -> peer::CommandDone {
        let leader = || meta_leader(&self.host, &self.map);
        let result = match command {
            Kind::Adopt(adopt) => self.identity_store.adopt(&adopt).map(encoded),
            Kind::Create(create) => self.create_replica(create).await.map(encoded),
            Kind::Map(bytes) => receive_map(&self.map, bytes),
            Kind::MapDelta(bytes) => receive_delta(&self.map, bytes),
            Kind::FirstMap(bytes) => match self.handle_first_map(bytes).await {
                Ok(()) => Ok(Bytes::new()),
                Err(error) => return records_failure(&error, leader()),
            },
            Kind::AwaitMap(command) => self.handle_await_map(command).await.map(encoded),
            Kind::ChangeMembers(request) => return self.change_members(request).await,
            Kind::DestroyReplica(request) => self.handle_destroy(request).await.map(encoded),
            Kind::HandOver(request) => self.handle_transfer(request).await.map(encoded),
            Kind::Probe(probe) => return self.handle_probe(probe),
            Kind::Reshape(request) => return self.handle_reshape(request).await,
            Kind::Compare(command) => self.handle_compare(command).await,
            Kind::AccessUpdate(update) => self.handle_access_update(update).await.map(encoded),
            Kind::UploadUpdate(update) => Ok(encoded(self.uploader.update(update))),
            Kind::CheckBucket(check) => self.uploader.check(check).await.map(encoded),
            Kind::BucketCall(call) => self.uploader.relay(call).await.map(encoded),
            Kind::FindChanges(find) => find_changes(self.feed(), find).await.map(encoded),
            Kind::WritePart(part) => match self.feed() {
                Ok(feed) => self.part_server.serve(&**feed, part).await.map(encoded),
                Err(fault) => Err(fault.message),
            },
            Kind::BackupCall(peer::BackupCall {
                kind: Some(Call::RenewHolds(map)), ring, ..
            }) => {
                return respond(self.renew_holds(map, ring).await.map(encoded), leader);
            }
            Kind::MarkVersion(mark) => self.handle_mark_version(mark).await.map(encoded),
            Kind::Join(_)
            | Kind::CreateKeyspace(_)
            | Kind::UpdateKeyspace(_)
            | Kind::DeleteKeyspace(_)
            | Kind::CreateIndex(_)
            | Kind::DropIndex(_)
            | Kind::SetReadReplicas(_)
            | Kind::Elastic(_)
            | Kind::AccessCall(_)
            | Kind::BackupCall(_) => Err("this request is for the controller".to_owned()),
            Kind::NodeStatus(_) | Kind::Stopping(_) | Kind::TracedEntry(_) => {
                Err("this command is for the node, not for its control plane".to_owned())
            }
            Kind::Done(_) => Err("expected a command, got a reply".to_owned()),
        };
        match result {
            Ok(body) => peer::CommandDone { body, ..Default::default() },
            Err(error) => refused(error),
        }
    }

    /// Marks this node's directory, and reports its versions.
    async fn handle_mark_version(
        &self,
        mark: peer::MarkVersion,
    ) -> Result<peer::VersionReport, String> {
        if mark.version > self.identity_store.marked_version() {
            let (store, (done, marked)) = (self.identity_store.clone(), oneshot::channel());
            self.exec.blocking(Box::new(move || {
                // The controller may have timed out.
                let _ = done.send(store.mark_version(mark.version));
            }));
            marked.await.map_err(|_| "the node is stopping".to_owned())??;
        }
        Ok(peer::VersionReport {
            newest_version: formats::from_wire(self.commands.local_node().newest_version),
            marked_version: self.identity_store.marked_version(),
        })
    }
}
