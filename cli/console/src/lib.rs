//! Serves a page that shows a cluster in a browser. It must not know how a node works: it is an
//! ordinary client, and most of its answers are those of the commands with `-o json`.
//!
//! `http` lets in only what `guard` admits, and serves the `assets`. It passes each call to `api`,
//! which runs the `reads` on the answers that `collector` has gathered from the nodes.
//! `web/views.d.ts` describes every route.
//!
//! Commands are not `Send`, so everything behind `http` runs on one thread.
//!
//! Not here: logins and changes. A shared console would need a second path through grants.

mod reply;
mod guard;
mod assets;
mod http;
mod reports;
mod collector;
mod history;
mod reads;
mod api;
mod browser;

use std::cell::RefCell;
use std::io::IsTerminal;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener};
use std::sync::Arc;

use coracle_cli_base::args::{Demo, Global};
use coracle_cli_base::context::{EnvVars, client, resolve};
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::Output;
use coracle_cli_base::pinned::Pinned;
use coracle_cli_commands::demo::remote::Remote;
use serde_json::json;
use tokio::task::{JoinSet, LocalSet};

use api::Api;
use guard::Guard;

/// The usual port, next to a node's three.
const PORT_DEFAULT: u16 = 7700;

/// A running console. Dropping it ends it.
struct Console {
    /// The page's address, without a secret.
    address: String,
    guard: Arc<Guard>,
    tasks: JoinSet<()>,
}

/// Runs `coracle console` until it is interrupted.
pub async fn run(
    port: Option<u16>,
    no_open: bool,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let (target, client) = Box::pin(client(global)).await?;
    let serve = async {
        let mut console = Console::start(Pinned::new(target, client), global.clone(), None, port)?;
        let link = console.link();
        output.item("Console", &json!({"url": link}), || link.clone())?;
        output.flush()?;
        output
            .note("keep this link to yourself: it shows what you may see. Ctrl-C ends the console");
        if !no_open && is_attended(output) {
            console.open_browser();
        }
        while let Some(ended) = console.tasks.join_next().await {
            ended.map_err(|error| Failure::failed(format!("the console failed: {error}")))?;
        }
        Ok::<(), Failure>(())
    };
    LocalSet::new().run_until(serve).await
}

/// Runs `coracle demo` with a console that can also send it commands.
pub async fn demo(demo: Demo, output: &Output) -> Result<(), Failure> {
    let (opens, running) = (!demo.no_open && is_attended(output), RefCell::new(None));
    let open = |remote: Remote| -> Result<String, Failure> {
        // The user's variables and credentials are meant for another cluster.
        let global = Global { endpoints: remote.endpoints.clone(), ..Global::default() };
        let target = resolve(&global, &EnvVars::default())?;
        let client = target.client_lazy(&global)?;
        let mut console = Console::start(Pinned::new(target, client), global, Some(remote), None)?;
        if opens {
            console.open_browser();
        }
        let link = console.link();
        running.replace(Some(console));
        Ok(link)
    };
    let run = coracle_cli_commands::demo::run(demo, &open, output);
    LocalSet::new().run_until(run).await
}

/// Returns whether a person started this program. A script's output may go to a terminal too.
fn is_attended(output: &Output) -> bool {
    output.is_terminal() && std::io::stdin().is_terminal()
}

impl Console {
    /// Listens on loopback. Must be called in a [`LocalSet`].
    fn start(
        pinned: Arc<Pinned>,
        global: Global,
        remote: Option<Remote>,
        port: Option<u16>,
    ) -> Result<Console, Failure> {
        let (listener, port) = listen(port).map_err(|error| {
            Failure::failed(format!("cannot listen on 127.0.0.1:{}: {error}", port.unwrap_or(0)))
                .next("pass another --port")
        })?;
        let guard = Arc::new(Guard::new());
        let (router, calls) =
            http::router(guard.clone(), SocketAddrV4::new(Ipv4Addr::LOCALHOST, port));
        let service = router.into_make_service_with_connect_info::<SocketAddr>();
        let mut tasks = JoinSet::new();
        tasks.spawn_local(Api::new(pinned, global, remote).serve(calls));
        tasks.spawn(async move {
            // It never ends: axum repeats a failed accept.
            let _ = axum::serve(listener, service).await;
        });
        Ok(Console { address: format!("http://127.0.0.1:{port}/"), guard, tasks })
    }

    fn link(&self) -> String {
        format!("{}#{}", self.address, self.guard.secret())
    }

    /// Other users can read a command line, so the browser gets a code that works once, and only for
    /// this user.
    fn open_browser(&mut self) {
        if let Some(program) = browser::program() {
            let link = format!("{}#code={}", self.address, self.guard.new_code());
            self.tasks.spawn(browser::open(program, link));
        }
    }
}

fn listen(port: Option<u16>) -> std::io::Result<(tokio::net::TcpListener, u16)> {
    let bind = |port: u16| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
    let listener = match port {
        Some(port) => bind(port)?,
        None => bind(PORT_DEFAULT).or_else(|_| bind(0))?,
    };
    listener.set_nonblocking(true)?;
    let port = listener.local_addr()?.port();
    Ok((tokio::net::TcpListener::from_std(listener)?, port))
}

#[cfg(test)]
mod tests;
