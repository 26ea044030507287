//! Connects the JavaScript of the npm package `coracle-kv` to the bridge. It knows no promises and
//! no public names: `lib/` has them.
//!
//! Each environment (the main thread, or a worker) has one engine. Its thread never runs JavaScript
//! and only asks Node.js to call the wake-up function.
//!
//! Not here: checks of arguments, whose messages use JavaScript's terms. See `lib/checks.js`.

mod encoding;

mod answers;
mod calls;
mod keys;

use std::sync::Arc;
use std::time::Duration;

use coracle_bridge::{Engine, Failure, Mailbox, MemoryCluster, Reply};
use napi::bindgen_prelude::{BufferSlice, Function};
use napi::threadsafe_function::ThreadsafeFunctionCallMode;
use napi::{Env, Error, Result};
use napi_derive::napi;

use crate::encoding::{Encode, Reader, Record, Value, Writer, malformed};

thread_local! {
    /// Shared by all ports of an environment: Jest loads the JavaScript again for each test file.
    static ENGINE: Engine = Engine::new();
}

/// The mailbox of one copy of the JavaScript, and the source of its clients.
#[napi]
pub struct Port {
    engine: Engine,
    mailbox: Arc<Mailbox>,
}

/// A client. It closes when it is garbage collected.
#[napi]
pub struct Handle {
    client: coracle_bridge::Handle,
    mailbox: Arc<Mailbox>,
}

/// A cluster in memory. See [`MemoryCluster`] for its controls.
#[napi]
pub struct Cluster {
    memory: MemoryCluster,
    mailbox: Arc<Mailbox>,
}

#[napi]
impl Port {
    /// Creates a port that calls `wake` when answers arrive. It does not keep the process alive.
    #[napi(constructor, catch_unwind)]
    pub fn new(env: &Env, wake: Function<'_, (), ()>) -> Result<Self> {
        let wake = wake.build_threadsafe_function::<()>().weak::<true>().build()?;
        let mailbox = Arc::new(Mailbox::new(move || {
            // Fails only while the environment ends, when nothing awaits the answers.
            wake.call((), ThreadsafeFunctionCallMode::NonBlocking);
        }));
        let engine = ENGINE.with(Engine::clone);
        // Later hooks run first, so the thread ends before Node.js frees the function above.
        env.add_env_cleanup_hook(engine.clone(), |engine| engine.shutdown())?;
        Ok(Port { engine, mailbox })
    }

    /// Creates a client from encoded settings.
    #[napi(catch_unwind)]
    pub fn open(&self, settings: BufferSlice<'_>) -> Result<Handle> {
        let settings = Record::decode(&settings).and_then(|fields| calls::settings(&fields));
        let client = coracle_bridge::Handle::new(&self.engine, settings.map_err(thrown)?);
        Ok(Handle { client: client.map_err(thrown)?, mailbox: Arc::clone(&self.mailbox) })
    }

    /// Creates an empty cluster in memory.
    #[napi(catch_unwind)]
    pub fn start_cluster(&self) -> Cluster {
        Cluster { memory: MemoryCluster::new(&self.engine), mailbox: Arc::clone(&self.mailbox) }
    }

    /// Releases all named locks at the program's end, and waits up to 1 s for that.
    #[napi(catch_unwind)]
    pub fn release_locks(&self) {
        self.engine.release_locks();
    }

    /// Builds a key from encoded parts, or splits one, and encodes the result.
    #[napi(catch_unwind)]
    pub fn convert_key<'env>(
        &self,
        env: &'env Env,
        encoded: BufferSlice<'_>,
    ) -> Result<BufferSlice<'env>> {
        let converted = Record::decode(&encoded).and_then(|fields| keys::convert(&fields));
        let mut out = Writer::default();
        converted.map_err(thrown)?.encode(&mut out);
        BufferSlice::copy_from(env, out.0)
    }

    /// Removes and returns all answers.
    #[napi(catch_unwind)]
    pub fn take<'env>(&self, env: &'env Env) -> Result<BufferSlice<'env>> {
        encode(env, &self.mailbox.take())
    }
}

#[napi]
impl Handle {
    /// Starts calls, each a number and a record. Returns the answers of those that it refuses.
    #[napi(catch_unwind)]
    pub fn submit<'env>(
        &self,
        env: &'env Env,
        encoded: BufferSlice<'_>,
    ) -> Result<Option<BufferSlice<'env>>> {
        let (mut reader, mut accepted, mut refused) = (Reader(&encoded), Vec::new(), Vec::new());
        while !reader.0.is_empty() {
            let (Some(Value::Number(id)), Some(Value::Record(fields))) =
                (reader.value(), reader.value())
            else {
                return Err(thrown(malformed("a call")));
            };
            match calls::call(&fields) {
                Ok(call) => accepted.push((id as u64, call)),
                Err(failure) => refused.push((id as u64, Err(failure))),
            }
        }
        refused.extend(self.client.submit_all(accepted, &self.mailbox));
        (!refused.is_empty()).then(|| encode(env, &refused)).transpose()
    }

    /// Returns whether the lock that this call acquired is still held.
    #[napi(catch_unwind)]
    pub fn is_held(&self, id: f64) -> bool {
        self.client.is_held(id as u64)
    }

    /// Stops a call, frees its place, and gives up its lock or transaction.
    #[napi(catch_unwind)]
    pub fn cancel(&self, id: f64) {
        self.client.cancel(id as u64);
    }

    /// Notes that the program has got the task that a call has answered.
    #[napi(catch_unwind)]
    pub fn accept(&self, id: f64) {
        self.client.accept(id as u64);
    }
}

#[napi]
impl Cluster {
    /// Creates a client from encoded settings.
    #[napi(catch_unwind)]
    pub fn open(&self, settings: BufferSlice<'_>) -> Result<Handle> {
        let settings = Record::decode(&settings).and_then(|fields| calls::settings(&fields));
        let client = self.memory.client(settings.map_err(thrown)?).map_err(thrown)?;
        Ok(Handle { client, mailbox: Arc::clone(&self.mailbox) })
    }

    /// Creates a keyspace with an entity rule.
    #[napi(catch_unwind)]
    pub fn create_keyspace(&self, name: String, entity: String) -> Result<()> {
        self.memory.create_keyspace(&name, &entity).map_err(thrown)
    }

    /// Runs a control that takes a count, a node or milliseconds.
    #[napi(catch_unwind)]
    pub fn control(&self, name: String, number: f64) -> Result<()> {
        let (memory, number) = (&self.memory, number as u64);
        let result = match name.as_str() {
            "loseAnswers" => memory.lose_answers(number),
            "loseRequests" => memory.lose_requests(number),
            "delay" => memory.delay(Duration::from_millis(number)),
            "advance" => memory.advance(Duration::from_millis(number)),
            "stop" => memory.stop(number),
            "restart" => memory.restart(number),
            "failOver" => memory.fail_over(number),
            _ => Err(malformed("the name of a control")),
        };
        result.map_err(thrown)
    }

    /// Returns the number of open client connections.
    #[napi(catch_unwind)]
    pub fn connections(&self) -> Result<u32> {
        self.memory.connections().map(|count| count as u32).map_err(thrown)
    }
}

/// Copies answers into a buffer of Node.js. An external buffer would cost a finalizer each time.
fn encode<'env>(env: &'env Env, replies: &[Reply]) -> Result<BufferSlice<'env>> {
    let mut out = Writer::default();
    replies.iter().for_each(|reply| answers::reply(reply, &mut out));
    BufferSlice::copy_from(env, out.0)
}

/// Creates an exception whose message `lib/native.js` splits into kind and text.
fn thrown(failure: Failure) -> Error {
    Error::from_reason(format!("{}: {}", failure.kind, failure.message))
}
