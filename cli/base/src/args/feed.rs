//! Defines the commands of the change feed: watches, subscriptions and queues.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use coracle_client::queue::{Retries, TaskId};
use coracle_client::subscription::Settings;
use coracle_proto::units::parse_duration;

use super::data::Addressing;
use super::values::Encoding;

/// See [`super::Command::Feed`].
#[derive(Debug, Subcommand)]
pub enum Feed {
    /// Print the changes of keys as they happen
    #[command(after_help = "Examples:\n  \
        coracle watch --prefix user/42/\n  \
        coracle watch -k orders --with-snapshot -o jsonl\n  \
        coracle watch -k orders --after VERSION --limit 100\n\nRuns until Ctrl-C. Changes of one \
        entity come in order. -o jsonl and -o wide also print resolved\nversions: all changes up \
        to one have been printed, so --after resumes from it. Exits with code 8\nif the \
        keyspace's history does not reach back that far.")]
    Watch(Watch),
    /// Manage consumer groups, whose members share a keyspace's changes
    Subscription {
        /// The action.
        #[command(subcommand)]
        command: Subscription,
        /// The ring of the subscriptions.
        #[command(flatten)]
        ring: RingOf,
    },
    /// Manage work queues and their dead tasks
    Queue {
        /// The action.
        #[command(subcommand)]
        command: Queue,
        /// The ring of the queues.
        #[command(flatten)]
        ring: RingOf,
    },
}

/// The keyspace that selects a ring's queues and subscriptions.
#[derive(Debug, Args)]
pub struct RingOf {
    /// With several rings: use the ring of this keyspace
    #[arg(short, long, global = true, value_name = "NAME")]
    pub keyspace: Option<String>,
}

/// See [`Feed::Watch`].
#[derive(Debug, Args)]
pub struct Watch {
    /// Only keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    pub prefix: String,
    /// Start of the range (inclusive)
    #[arg(long, default_value = "", hide_default_value = true)]
    pub start: String,
    /// End of the range (exclusive)
    #[arg(long)]
    pub end: Option<String>,
    /// Begin with the changes above this version, instead of now
    #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u64).range(1..))]
    pub after: Option<u64>,
    /// First print the existing keys, as puts
    #[arg(long, conflicts_with = "after")]
    pub with_snapshot: bool,
    /// Also print the value that each change replaced
    #[arg(long, conflicts_with = "keys_only")]
    pub with_before: bool,
    /// Omit the values
    #[arg(long)]
    pub keys_only: bool,
    /// Exit after this many changes; with --after, go on until a printed resolved version covers them
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub limit: Option<u64>,
    /// Keyspace and encoding.
    #[command(flatten)]
    pub addressing: Addressing,
}

/// See [`Feed::Subscription`].
#[derive(Debug, Subcommand)]
pub enum Subscription {
    /// Create a subscription, which keeps changes until its members acknowledge them
    #[command(after_help = "Examples:\n  \
        coracle subscription create mailer --keyspace orders --keep 24h\n  \
        coracle subscription create audit -k users --prefix admin/ --with-before\n\nAlso creates \
        the keyspaces subscriptions and queues, if they are missing. An existing\nsubscription \
        keeps its position. If it has other settings, the command exits with code 8.")]
    Create(CreateSubscription),
    /// Change the named settings of a subscription, and keep the others
    #[command(after_help = "Examples:\n  \
        coracle subscription set mailer --keep 3d\n  \
        coracle subscription set mailer --attempts 20 --backoff-max 5m\n\nRunning members \
        follow within 3 s.")]
    Set {
        /// Subscription name
        name: String,
        /// The settings to change.
        #[command(flatten)]
        settings: SubscriptionSettings,
    },
    /// List the subscriptions, with their members and their lag
    Ls,
    /// Move a subscription back to repeat changes, or ahead to skip them
    #[command(after_help = "Examples:\n  \
        coracle subscription seek mailer --after VERSION\n  \
        coracle subscription seek mailer --now\n\nRunning members continue from the new position. \
        Skipped changes are never delivered, so a\nmove ahead asks for confirmation.")]
    #[command(group(ArgGroup::new("position").required(true)))]
    Seek {
        /// Subscription name
        name: String,
        /// Deliver the changes above this version
        #[arg(long, value_name = "VERSION", group = "position", value_parser = clap::value_parser!(u64).range(1..))]
        after: Option<u64>,
        /// Skip all changes until now
        #[arg(long, group = "position")]
        now: bool,
        /// Skip all changes until now, and deliver the existing keys as puts
        #[arg(long, group = "position")]
        with_snapshot: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// List a subscription's dead letters: the changes that have used up their attempts
    #[command(after_help = "They are the tasks of the queue NAME-failed, so coracle queue purge \
        NAME-failed deletes them.")]
    Dead {
        /// Subscription name
        name: String,
        /// Maximum number of letters
        #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..))]
        limit: u16,
        /// Encoding of keys and values
        #[arg(long, value_name = "HOW")]
        encoding: Option<Encoding>,
    },
    /// Let the members deliver each dead letter once more
    #[command(after_help = "Example:\n  coracle subscription redeliver mailer\n\nA letter is \
        deleted once a member acknowledges it. One whose key has changed since stays\nundelivered.")]
    Redeliver {
        /// Subscription name
        name: String,
    },
    /// Remove a subscription, and release the changes that it keeps
    Rm {
        /// Subscription name
        name: String,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

/// See [`Subscription::Create`].
#[derive(Debug, Args)]
pub struct CreateSubscription {
    /// Subscription name: a to z, 0 to 9, _ and -
    pub name: String,
    /// Only keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    pub prefix: String,
    /// The settings that can change later.
    #[command(flatten)]
    pub settings: SubscriptionSettings,
    /// First deliver the existing keys, as puts
    #[arg(long)]
    pub with_snapshot: bool,
    /// Also deliver the value that each change replaced
    #[arg(long)]
    pub with_before: bool,
    /// Begin with the changes above this version, instead of now
    #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u64).range(1..))]
    pub after: Option<u64>,
    /// Keyspace and encoding.
    #[command(flatten)]
    pub addressing: Addressing,
}

/// See [`Subscription::Set`].
#[derive(Debug, Default, PartialEq, Args)]
pub struct SubscriptionSettings {
    /// How long unacknowledged changes are kept (at first 24h; at most 7d)
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub keep: Option<Duration>,
    /// Time for a member to acknowledge a change, or forever (at first forever)
    #[arg(long, value_name = "TIME", value_parser = parse_ack_timeout)]
    pub ack_timeout: Option<Duration>,
    /// Attempts before a change becomes a dead letter, or forever (at first forever)
    #[arg(long, value_name = "N", value_parser = parse_attempts)]
    pub attempts: Option<u32>,
    /// Wait after a change's first failure; it doubles with each (at first 100ms)
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub backoff_min: Option<Duration>,
    /// Longest wait between attempts (at first 30s)
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub backoff_max: Option<Duration>,
}

impl SubscriptionSettings {
    /// Returns whether no setting is named.
    pub fn is_empty(&self) -> bool {
        *self == SubscriptionSettings::default()
    }

    /// Returns `settings` with the named ones replaced.
    pub fn over(&self, mut settings: Settings) -> Settings {
        settings.keep = self.keep.unwrap_or(settings.keep);
        settings.ack_timeout = self.ack_timeout.unwrap_or(settings.ack_timeout);
        settings.retries = Retries {
            attempts: self.attempts.unwrap_or(settings.retries.attempts),
            backoff_min: self.backoff_min.unwrap_or(settings.retries.backoff_min),
            backoff_max: self.backoff_max.unwrap_or(settings.retries.backoff_max),
        };
        settings
    }
}

/// See [`Queue::Peek`] and [`Queue::Dead`].
#[derive(Debug, Args)]
pub struct ListTasks {
    /// Queue name
    pub name: String,
    /// Maximum number of tasks
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..))]
    pub limit: u16,
    /// Encoding of the tasks' bodies
    #[arg(long, value_name = "HOW")]
    pub encoding: Option<Encoding>,
}

/// See [`Feed::Queue`].
#[derive(Debug, Subcommand)]
pub enum Queue {
    /// Create a queue
    #[command(after_help = "Example:\n  coracle queue create thumbnails\n\nAlso creates the \
        keyspace queues, if it is missing. With several rings, a new queue needs -k.")]
    Create {
        /// Queue name: a to z, 0 to 9, _ and -
        name: String,
    },
    /// List the queues, with their numbers of tasks
    #[command(after_help = "LATER counts the tasks that are delayed, or taken by a worker.")]
    Ls,
    /// Add a task, and print its id
    #[command(after_help = "Example:\n  coracle queue push thumbnails cat.png --delay 5m")]
    Push {
        /// Queue name
        name: String,
        /// The task's body; one that is - or starts with @ needs --literal
        #[arg(required_unless_present = "value_file")]
        body: Option<String>,
        /// Store the body as it is, even if it is - or starts with @
        #[arg(long = "literal", conflicts_with = "value_file")]
        is_literal: bool,
        /// Read the body from this file, or from standard input for -
        #[arg(long, value_name = "FILE", conflicts_with_all = ["body", "encoding"])]
        value_file: Option<PathBuf>,
        /// Time until the task is due
        #[arg(long, value_name = "TIME", value_parser = parse_duration)]
        delay: Option<Duration>,
        /// Encoding of the body
        #[arg(long, value_name = "HOW")]
        encoding: Option<Encoding>,
    },
    /// List a queue's tasks by due time, without taking them
    Peek(ListTasks),
    /// List a queue's tasks that have used up their attempts
    Dead(ListTasks),
    /// Hand dead tasks out again
    #[command(after_help = "Examples:\n  \
        coracle queue retry thumbnails ID\n  \
        coracle queue retry thumbnails --all\n\nExits with code 3 if an ID is not among the dead \
        tasks. The others are still retried.")]
    Retry {
        /// Queue name
        name: String,
        /// Tasks, as coracle queue dead lists them
        #[arg(value_name = "ID", required_unless_present = "all", value_parser = parse_task)]
        ids: Vec<TaskId>,
        /// Retry all dead tasks
        #[arg(long, conflicts_with = "ids")]
        all: bool,
    },
    /// Delete dead tasks
    #[command(after_help = "Examples:\n  \
        coracle queue discard thumbnails ID\n  \
        coracle queue discard thumbnails --all\n\nExits with code 3 if an ID is not among the dead \
        tasks. The others are still deleted.")]
    Discard {
        /// Queue name
        name: String,
        /// Tasks, as coracle queue dead lists them
        #[arg(value_name = "ID", required_unless_present = "all", value_parser = parse_task)]
        ids: Vec<TaskId>,
        /// Delete all dead tasks
        #[arg(long, conflicts_with = "ids")]
        all: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Delete a queue's due, delayed and taken tasks
    Purge {
        /// Queue name
        name: String,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Remove a queue with all its tasks
    Rm {
        /// Queue name
        name: String,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

fn parse_ack_timeout(text: &str) -> Result<Duration, String> {
    match text {
        "forever" => Ok(Settings::NO_ACK_TIMEOUT),
        _ => parse_duration(text),
    }
}

fn parse_attempts(text: &str) -> Result<u32, String> {
    match text.parse::<u32>() {
        Ok(attempts @ 1..) => Ok(attempts),
        _ if text == "forever" => Ok(Retries::FOREVER),
        _ => Err(format!("invalid attempts {text:?}: use a number from 1, or forever")),
    }
}

fn parse_task(text: &str) -> Result<TaskId, String> {
    text.parse().map_err(|_| {
        format!("invalid task {text:?}: use the 32 hex digits that coracle queue dead shows")
    })
}
