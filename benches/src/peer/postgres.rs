//! Runs a local PostgreSQL with three copies. A commit waits for the sync of the primary and of
//! either standby, and all calls go to the primary.

use std::fs::{self, Permissions};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coracle_jepsen_cluster::slow_io::SlowIo;
use futures_util::future::try_join_all;
use rustix::process::{Pid, Signal, geteuid, kill_process};
use tempfile::TempDir;

use crate::cluster::temporary_dir;
use crate::failure::Failure;
use crate::metrics::family_cpu_time;
use crate::peer::postgres_api::{Connection, KV_TABLE, USER};
use crate::peer::{find, version};
use crate::process::{Process, START_DEADLINE, free_ports};

/// The data directories: the primary's, and the standbys'.
const COPIES: [&str; 3] = ["primary", "standby1", "standby2"];

/// The settings of all copies. No checkpoint falls into a turn, so few pages are logged in full.
const SETTINGS: [&str; 13] = [
    "listen_addresses=127.0.0.1",
    "unix_socket_directories=",
    // Files in the data directory, which go with it.
    "dynamic_shared_memory_type=mmap",
    "max_connections=220",
    "synchronous_commit=on",
    "synchronous_standby_names=ANY 1 (*)",
    "max_wal_size=4GB",
    "checkpoint_timeout=30min",
    "update_process_title=off",
    // Each statement is planned once, and uses its index even if the table was empty then.
    "plan_cache_mode=force_generic_plan",
    "enable_seqscan=off",
    "random_page_cost=1.1",
    "jit=off",
];

/// The buffers, which hold all data. For cold data they get half of Coracle's budget, which also
/// pays for write buffers.
const BUFFERS: &str = "shared_buffers=512MB";
const COLD_BUFFERS: &str = "shared_buffers=32MB";

/// The user and group `nobody`, as which root runs the servers, because they refuse root.
const NOBODY: u32 = 65_534;

/// Wait for a server to end its processes and free its shared memory. Then it is killed.
const STOP_DEADLINE: Duration = Duration::from_secs(10);

/// A running primary with its standbys. Dropping it stops them and removes their data.
pub struct Postgres {
    servers: Vec<Process>,
    address: SocketAddr,
    /// A random password, because any local user can reach the port.
    password: String,
    slow_io: Option<SlowIo>,
    dir: TempDir,
}

impl Postgres {
    /// Starts the servers, waits for the quorum, and creates the table of keys. For cold data, the
    /// buffers are small, and the primary's reads can be delayed.
    pub async fn start(parent: &Path, is_cold: bool) -> Result<Postgres, Failure> {
        let parent = fs::canonicalize(parent).map_err(Failure::of(parent.display()))?;
        let dir = temporary_dir(&parent)?;
        let slow_io = is_cold.then(|| SlowIo::build(dir.path())).transpose();
        let slow_io = slow_io.map_err(Failure::new)?;
        let ports = free_ports(Ipv4Addr::LOCALHOST.into(), COPIES.len())?;
        let (address, password) = (ports[0], format!("{:032x}", rand::random::<u128>()));
        let mut postgres = Postgres { servers: Vec::new(), address, password, slow_io, dir };
        let program = postgres.create_copies().await?;
        for (copy, own) in COPIES.into_iter().zip(ports) {
            let mut words = Vec::new();
            if let Some(slow_io) = postgres.slow_io.as_ref().filter(|_| own == address) {
                words.extend(slow_io.variables().iter().map(|(name, it)| format!("{name}={it}")));
            }
            words.extend([program.clone(), format!("-D{copy}"), format!("-p{}", own.port())]);
            let buffers = if is_cold { COLD_BUFFERS } else { BUFFERS };
            words.extend(SETTINGS.iter().chain([&buffers]).map(|it| format!("--{it}")));
            let source = format!("host={} port={} user={USER}", address.ip(), address.port());
            words.push(format!("--primary_conninfo={source} passfile=../passfile"));
            let server = postgres.spawn(copy, &words)?;
            postgres.servers.push(server);
            // A standby that finds no primary waits five seconds before it tries again.
            let (password, standbys) = (&postgres.password, postgres.servers.len() - 1);
            let is_ready = || async move { quorum(address, password).await == Ok(standbys) };
            postgres.servers[standbys].wait_for(Instant::now() + START_DEADLINE, is_ready).await?;
        }
        postgres.execute(KV_TABLE).await?;
        Ok(postgres)
    }

    /// Makes the data directories, and returns the path of the server.
    async fn create_copies(&self) -> Result<String, Failure> {
        let (dir, password) = (self.dir.path(), &self.password);
        let write = || {
            fs::set_permissions(dir, Permissions::from_mode(0o700))?;
            fs::write(dir.join("password"), password)?;
            fs::write(dir.join("passfile"), format!("*:*:*:*:{password}"))?;
            fs::set_permissions(dir.join("passfile"), Permissions::from_mode(0o600))
        };
        write().map_err(Failure::of(format!("write to {}", dir.display())))?;
        let mut program = find("postgres")?;
        if geteuid().is_root() {
            program = self.hand_over(program).await?;
        }
        let program = fs::canonicalize(&program).map_err(Failure::of(program.display()))?;
        let initdb = program.with_file_name("initdb").display().to_string();
        let [primary, standbys @ ..] = COPIES;
        // A turn ends before the kernel writes these files. Removing synced ones can take seconds.
        let flags = ["--pwfile=password", "--auth=password", "--locale=C", "--no-sync"];
        self.run(&[&[initdb.as_str(), "-D", primary, "-U", USER], &flags[..]].concat()).await?;
        for standby in standbys {
            self.run(&["cp", "-a", primary, standby]).await?;
            self.run(&["touch", &format!("{standby}/standby.signal")]).await?;
        }
        Ok(program.display().to_string())
    }

    /// Gives the directory to `nobody`, and returns a path of the server that this user can reach.
    async fn hand_over(&self, program: PathBuf) -> Result<PathBuf, Failure> {
        let dir = self.dir.path();
        let as_root = async |name: &str, flag: String, paths: &[&Path]| {
            let mut args = vec![flag];
            args.extend(paths.iter().map(|path| path.display().to_string()));
            let mut process = Process::start(Path::new(name), &args, dir.join("root.log"))?;
            process.wait(Instant::now() + START_DEADLINE).await
        };
        as_root("chown", "-R".to_owned(), &[Path::new(&format!("{NOBODY}:{NOBODY}")), dir]).await?;
        self.run(&["true"]).await.map_err(Failure::of(format!(
            "PostgreSQL runs as the user nobody, who must reach {}: pass --dir /var/tmp",
            dir.display()
        )))?;
        // A download lies below root's home. A server from the PATH has no `share` beside it.
        let Some(download) = program.parent().filter(|it| it.join("share").is_dir()) else {
            return Ok(program);
        };
        let copy = dir.join("programs");
        // Links work only within a file system.
        if as_root("cp", "-alT".to_owned(), &[download, &copy]).await.is_err() {
            as_root("cp", "-aT".to_owned(), &[download, &copy]).await?;
        }
        Ok(copy.join("postgres"))
    }

    /// Starts a command of `env` in the directory, as the servers' user.
    fn spawn(&self, name: &str, words: &[String]) -> Result<Process, Failure> {
        let mut all = Vec::new();
        if geteuid().is_root() {
            // A change of the user clears the signal that `Process` has asked for.
            let ids = format!("--reuid={NOBODY} --regid={NOBODY} --clear-groups");
            all.extend(format!("setpriv {ids} --pdeathsig=QUIT").split(' ').map(str::to_owned));
        }
        // Without variables such as PGPORT, which are meant for the user's own servers.
        all.extend(["env".to_owned(), "-i".to_owned()]);
        all.push(format!("--chdir={}", self.dir.path().display()));
        all.extend_from_slice(words);
        Process::start(Path::new(&all[0]), &all[1..], self.dir.path().join(format!("{name}.log")))
    }

    async fn run(&self, words: &[&str]) -> Result<(), Failure> {
        let words: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
        let ended = self.spawn("command", &words)?.wait(Instant::now() + START_DEADLINE).await;
        ended.map_err(Failure::of(words.join(" ")))
    }

    /// Returns the name and the version, such as `PostgreSQL 18.6`.
    pub fn version() -> String {
        let name =
            |program: PathBuf| version(&program).replace("postgres (PostgreSQL)", "PostgreSQL");
        find("postgres").map_or("none".to_owned(), name)
    }

    /// Opens connections to the primary.
    pub async fn connect(&self, count: usize) -> Result<Vec<Connection>, Failure> {
        let all = (0..count).map(|_| Connection::open(self.address, &self.password));
        try_join_all(all).await.map_err(Failure::of("connect to PostgreSQL"))
    }

    /// Runs statements on a connection of their own.
    pub async fn execute(&self, statements: &str) -> Result<(), Failure> {
        self.connect(1).await?[0].execute(statements).await
    }

    /// Returns the control of the primary's reads, for cold data.
    pub fn slow_io(&self) -> Option<&SlowIo> {
        self.slow_io.as_ref()
    }

    /// Returns the first process of each server, which starts all its others.
    pub fn pids(&self) -> Vec<u32> {
        self.servers.iter().filter_map(Process::id).collect()
    }

    /// Returns the total CPU time of all processes of the three servers.
    pub fn cpu_time(&self) -> Duration {
        family_cpu_time(&self.pids())
    }

    /// Fails unless both standbys still take part in the quorum. One would cost less.
    pub async fn check_running(&self) -> Result<(), Failure> {
        match quorum(self.address, &self.password).await.map_err(Failure::of("ask PostgreSQL"))? {
            2 => Ok(()),
            count => Err(Failure::new(format!("PostgreSQL's quorum has {count} of 2 standbys"))),
        }
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        let deadline = Instant::now() + STOP_DEADLINE;
        for server in &mut self.servers {
            let Some(pid) = server.id().and_then(|id| Pid::from_raw(id as i32)) else { continue };
            // Fails only if the server has already exited.
            let _ = kill_process(pid, Signal::QUIT);
            while matches!(server.has_succeeded(), Ok(false)) && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(10));
            }
        }
    }
}

/// Counts the standbys of which a commit waits for one.
async fn quorum(primary: SocketAddr, password: &str) -> Result<usize, String> {
    let statement = "SELECT FROM pg_stat_replication WHERE sync_state = 'quorum'";
    Ok(Connection::open(primary, password).await?.query(statement, &[]).await?.len())
}
