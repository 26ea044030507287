//! Fetches the prefixes that were erased in a keyspace, which an import must not bring back.

use coracle_backup::erasures::Erased;
use coracle_cli_base::failure::Failure;
use coracle_client::{Client, ErrorKind};
use coracle_proto::v1;

/// Returns the prefixes that were erased in any keyspace of this name. They cover a record of any
/// age, because a file does not say when its records were written.
pub(super) async fn fetch(client: &Client, keyspace: &str) -> Result<Erased, Failure> {
    let access = client.admin().access();
    let (mut prefixes, mut token) = (Vec::new(), None);
    loop {
        let page = access.erasures(token).await.map_err(|error| {
            let failure = Failure::call("list the erasures, whose keys an import skips", &error);
            match error.kind() {
                ErrorKind::NotAllowed => failure.next(
                    "ask for the role monitor, or pass --accept-erased if the file has no erased \
                     keys",
                ),
                _ => failure,
            }
        })?;
        let own = page.erasures.into_iter().filter(|erasure| erasure.keyspace == keyspace);
        prefixes.extend(own.map(|erasure| v1::ErasedPrefix {
            prefix_length: erasure.prefix_length,
            prefix_hash: erasure.prefix_hash,
            before_ms: u64::MAX,
        }));
        token = page.resume_token;
        if token.is_none() {
            let erased = Erased::from_proto(&prefixes);
            return erased.ok_or_else(|| Failure::failed("the cluster lists a damaged erasure"));
        }
    }
}
