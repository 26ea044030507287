//! Defines the `coracle cert` commands that need no cluster: they create, renew and show the
//! certificates in a directory.

mod names;
mod pem;
mod authority;
mod directory;
mod show;
mod report;
mod issue;
mod rotate;

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::failure::Failure;
use crate::output::Output;
use authority::{DAYS_MAX, Validity};
use directory::Directory;

/// The certificate commands that need no cluster.
#[derive(Debug, Subcommand)]
pub enum CertCommand {
    /// Create a CA and the certificate for all nodes
    #[command(after_help = "Examples:\n  \
        coracle cert new n1 n2 n3\n  \
        coracle cert new 10.0.0.1,10.0.0.2,10.0.0.3 --dir certs\n\nWrites:\n  \
        ca.pem      the CA and its key; it stays on this machine, and has no end date\n  \
        node.pem    copy it to every node\n  \
        trust.pem   the CA without its key, for clients that use tokens")]
    New {
        /// DNS names and IP addresses of the nodes. Only other gRPC clients check them
        #[arg(value_name = "HOST")]
        hosts: Vec<String>,
        /// DNS name that marks a node's certificate, if tls.node_name is set
        #[arg(long, value_name = "NAME")]
        node_name: Option<String>,
        /// Directory and validity.
        #[command(flatten)]
        options: CertOptions,
    },
    /// Create or renew the certificate of an application or a person
    #[command(after_help = "Examples:\n  \
        coracle cert client checkout\n  \
        coracle cert client alice --days 90\n  \
        coracle cert client spiffe://example.org/shop/cart --out cart.pem\n\nWrites NAME.pem, \
        with certificate, key and CA. Its principal is cert:NAME. A replaced file\nis kept as \
        NAME.previous.pem, and stays valid until you revoke it.")]
    Client {
        /// A name like a DNS name, or a URI
        name: String,
        /// File to write (default: NAME.pem in the directory)
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
        /// Directory and validity.
        #[command(flatten)]
        options: CertOptions,
    },
    /// Replace the nodes' certificate and key
    #[command(after_help = "Examples:\n  \
        coracle cert node\n  \
        coracle cert node n1 n2 n3 n4\n\nThe replaced file is kept as node.previous.pem, and \
        stays valid until you revoke it.")]
    Node {
        /// All DNS names and IP addresses of the nodes (default: those in node.pem)
        #[arg(value_name = "HOST")]
        hosts: Vec<String>,
        /// Directory and validity.
        #[command(flatten)]
        options: CertOptions,
    },
    /// Replace the CA while the cluster runs
    #[command(after_help = "Example:\n  \
        coracle cert rotate             then copy node.pem to every node, in any order\n  \
        coracle cert client checkout    for each client\n  \
        coracle usage                   shows who still uses the old CA\n  \
        coracle cert rotate --finish    then copy node.pem again")]
    Rotate {
        /// End trust in the old CA, and delete its key
        #[arg(long, conflicts_with = "days")]
        finish: bool,
        /// Directory and validity.
        #[command(flatten)]
        options: CertOptions,
    },
    /// Show what certificate files contain
    #[command(after_help = "Examples:\n  \
        coracle cert show\n  \
        coracle cert show checkout.pem -o wide")]
    Show {
        /// PEM files (default: all in the directory)
        #[arg(value_name = "FILE")]
        files: Vec<PathBuf>,
        /// Directory to list
        #[arg(long, value_name = "DIR", default_value = ".", conflicts_with = "files")]
        dir: PathBuf,
    },
}

/// Options of the commands that sign a certificate.
#[derive(Debug, Args)]
pub struct CertOptions {
    /// Directory of ca.pem and the other files
    #[arg(long, value_name = "DIR", default_value = ".")]
    pub dir: PathBuf,
    /// Days until the certificate expires, or never (default: as the replaced one, else never)
    #[arg(long, value_name = "N", value_parser = parse_days)]
    pub days: Option<u32>,
}

impl CertOptions {
    fn validity(&self) -> Validity {
        self.days.map_or(Validity::AsBefore, |days| Validity::Days((days > 0).then_some(days)))
    }
}

/// Parses `--days`. 0 stands for `never`.
fn parse_days(text: &str) -> Result<u32, String> {
    match (text, text.parse::<u32>()) {
        ("never", _) => Ok(0),
        (_, Ok(days @ 1..=DAYS_MAX)) => Ok(days),
        _ => Err(format!("write 1 to {DAYS_MAX}, or never")),
    }
}

/// Runs a command, and prints what it wrote and what to do next.
pub fn run(command: CertCommand, output: &Output) -> Result<(), Failure> {
    let report = match command {
        CertCommand::New { hosts, node_name, options } => {
            let hosts = names::hosts(&hosts)?;
            let node_name = node_name.as_deref().map(names::node_name).transpose()?;
            let dir = Directory::create(&options.dir)?;
            issue::new(&dir, &hosts, node_name.as_deref(), options.days.filter(|days| *days > 0))?
        }
        CertCommand::Client { name, out, options } => {
            issue::client(&Directory::open(&options.dir)?, &name, out, options.validity())?
        }
        CertCommand::Node { hosts, options } => {
            issue::node(&Directory::open(&options.dir)?, names::hosts(&hosts)?, options.validity())?
        }
        CertCommand::Rotate { finish: false, options } => {
            rotate::start(&Directory::open(&options.dir)?, options.validity())?
        }
        CertCommand::Rotate { finish: true, options } => {
            rotate::finish(&Directory::open(&options.dir)?)?
        }
        CertCommand::Show { files, dir } => return show::run(&files, &dir, output),
    };
    output.item("CertificateFiles", &report, || report.text())
}
