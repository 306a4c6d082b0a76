//! Defines the command-line flags for clap: letters, long names and help texts.
//!
//! Values remain text here; `config.rs` checks them, so that it can report memcached's errors.
//! clap's own errors are reworded to match `getopt_long`, because scripts compare the exit code and
//! the first line.

mod distribution;
mod errors;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use ringcache_protocol::MEMCACHED_VERSION;

use super::{ConfigError, options};
use distribution::{
    cluster_flags, link_flags, location_flags, read_flags, replication_flags, setting_flags,
};

const EXAMPLES: &str = "
Examples:
  ringcached -l 127.0.0.1 -m 1024 --http 9150    one node, with its dashboard
  ringcached --check -m 1024 -t 2                tests flags, and changes nothing
  ringcached -m 4096 --replicas 1 --replication-secret FILE --cluster a:12211,b:12211
                                                 a node of a cluster that fails over
";
const NUMBERS_HELP: &str = "\
The numbers of memcached's flags and of -o may have a suffix, in any letter case. Sizes take b, k,
m, g or t (also kb, ki, kib), in powers of 1024. Times take us, ms, s, m, min, h or d. A port may be
written as 11211:11211 or 11211/tcp. Fractions are rounded down, and a comma, a semicolon or a
comment after the number is ignored. Ambiguous values, such as -c 10k or -m 1,024, are refused.";

/// The parsed flags with unchecked values.
pub(super) struct Flags(ArgMatches);

impl Flags {
    /// Parses a command line, including the program name, like `getopt_long`: clustered letters,
    /// attached values, unambiguous prefixes of long names, and the last of repeated values.
    pub(super) fn parse(args: impl Iterator<Item = OsString>) -> Result<Self, ConfigError> {
        // getopt accepts a value for --verbose, and memcached ignores it.
        let has_value = |arg: &OsString| arg.as_encoded_bytes().starts_with(b"--verbose=");
        let args = args.map(|arg| if has_value(&arg) { "--verbose".into() } else { arg });
        command().try_get_matches_from(args).map(Flags).map_err(|error| errors::reword(&error))
    }

    /// Whether a flag without a value was given.
    pub(super) fn given(&self, name: &str) -> bool {
        self.0.get_flag(name)
    }

    /// Whether a flag of any kind was given.
    pub(super) fn has(&self, name: &str) -> bool {
        self.0.value_source(name) == Some(clap::parser::ValueSource::CommandLine)
    }

    /// Returns how often a flag was given.
    pub(super) fn count(&self, name: &str) -> u8 {
        self.0.get_count(name)
    }

    /// Returns the value of a flag.
    pub(super) fn text(&self, name: &str) -> Option<&str> {
        self.texts(name).last()
    }

    /// Returns the path given with a flag.
    pub(super) fn path(&self, name: &str) -> Option<PathBuf> {
        self.0.get_one::<PathBuf>(name).cloned()
    }

    /// Returns all paths given with a repeatable flag, in order.
    pub(super) fn paths(&self, name: &str) -> Vec<PathBuf> {
        self.0.get_many::<PathBuf>(name).into_iter().flatten().cloned().collect()
    }

    /// Returns all values of a repeatable flag, in order.
    pub(super) fn texts(&self, name: &str) -> impl Iterator<Item = &str> {
        // memcached ignores white space before a value, and after a number.
        self.0.get_many::<String>(name).into_iter().flatten().map(|text| text.trim())
    }

    /// Returns the text for `-h`, `-V` or `-i`, after which the process exits.
    pub(super) fn text_to_print(&self) -> Option<String> {
        if self.given("help") {
            return Some(help());
        }
        if self.given("version") {
            return Some(format!("memcached {MEMCACHED_VERSION}\n"));
        }
        let license = "Ringcache is licensed under either of the MIT license and the Apache \
                       License, version 2.0,\n\
                       at your choice. Copyright the Ringcache authors.\n";
        self.given("license").then(|| license.to_owned())
    }
}

/// Returns the text for `-h`. The first line is memcached's, because test suites look for it.
fn help() -> String {
    let flags = command().render_help();
    format!(
        "memcached {MEMCACHED_VERSION}\nringcached {}\n{EXAMPLES}\n{flags}\n{}",
        env!("CARGO_PKG_VERSION"),
        options::help()
    )
}

/// The definition of all flags, the source of completions, the manual page and the reference.
pub fn command() -> Command {
    Command::new("ringcached")
        .disable_help_flag(true)
        .disable_version_flag(true)
        .args_override_self(true)
        .infer_long_args(true)
        .help_template("{all-args}{after-help}")
        .after_help(NUMBERS_HELP)
        .next_help_heading("Addresses")
        .args(address_flags())
        .next_help_heading("Process")
        .args(process_flags())
        .arg(repeated("extended", 'o', "list", "comma separated extended options, listed below"))
        .next_help_heading("Memory and workers")
        .args(memory_flags())
        .args(compression_flags())
        .next_help_heading("Clients")
        .args(protocol_flags())
        .next_help_heading("Operation")
        .args(operator_flags())
        .args(http_flags())
        .args(upstream_flags())
        .args(flash_flags())
        .next_help_heading("Replication")
        .args(replication_flags())
        .args(link_flags())
        .next_help_heading("Cluster")
        .args(cluster_flags())
        .args(location_flags())
        .args(read_flags())
        .next_help_heading("Settings")
        .args(setting_flags())
        .arg(Arg::new("rest").num_args(0..).hide(true))
}

fn address_flags() -> [Arg; 7] {
    [
        with_value(
            "port",
            'p',
            "num",
            "TCP port to listen on; 0 is off, -1 lets the kernel choose (default: 11211)",
        ),
        with_value(
            "udp-port",
            'U',
            "num",
            "UDP port; -1 lets the kernel choose; without -p, also the TCP port; not with \
             authentication or required client certificates; with -Z only on notls: addresses \
             (default: 0, off)",
        ),
        long_only(
            "udp-limit",
            "KiB",
            "limit on the UDP replies to one client per second, on top of 3 times the bytes that \
             it sends; 0: no limit (default: 1024)",
        ),
        path("unix-socket", 's', "Unix socket to listen on (turns TCP off)"),
        with_value(
            "unix-mask",
            'a',
            "mask",
            "access bits of the Unix socket, in octal (default: 700)",
        ),
        repeated(
            "listen",
            'l',
            "addr",
            "list of host, host:port, [v6]:port or `*`; can be repeated. A prefix sets the \
             protocol (proto[ascii]:, proto[binary]:, proto[negotiating]:) or, with -Z, the \
             encryption (notls:, btls:, mtls:) of one address; tag[..]: is ignored (default: all)",
        ),
        with_value(
            "listen-backlog",
            'b',
            "num",
            "maximum number of pending connections; -1 is the kernel's maximum (default: 1024)",
        ),
    ]
}

fn process_flags() -> [Arg; 15] {
    [
        switch("enable-shutdown", 'A', "allow the shutdown command"),
        switch("daemon", 'd', "run as a daemon; returns when the node serves or has failed"),
        switch("enable-coredumps", 'r', "raise the core file limit"),
        with_value("user", 'u', "user", "run as this user (only when started by root)"),
        path("pidfile", 'P', "write the process id into this file"),
        // memcached accepts these abbreviations, which --lock-prefix would make ambiguous.
        switch("lock-memory", 'k', "lock the memory in use; a failure is only a warning")
            .aliases(["loc", "lock", "lock-"]),
        counted(
            "verbose",
            'v',
            "log more than warnings and events; -vv adds connections, -vvv internal states",
        ),
        long_only("log-format", "name", "text, or json for one object per line (default: text)"),
        switch("help", 'h', "print this help and exit"),
        switch("license", 'i', "print the license and exit"),
        switch("version", 'V', "print the version of memcached that is emulated, and exit"),
        with_value("napi-ids", 'N', "num", "accepted for compatibility, has no effect")
            .alias("napi_ids"),
        Arg::new("pin-workers")
            .long("pin-workers")
            .help("pin each worker to its own core; only if no other process uses these cores")
            .action(ArgAction::SetTrue),
        long_only(
            "io",
            "name",
            "uring, epoll, or auto: epoll only where io_uring does not work (default: auto)",
        ),
        long_only(
            "spin-us",
            "num",
            "microseconds to poll for requests before sleeping, if worthwhile (default: 0, off)",
        ),
    ]
}

fn memory_flags() -> [Arg; 10] {
    [
        with_value(
            "memory-limit",
            'm',
            "size",
            "memory for records and their index, in megabytes or with a suffix: 512m, 2g; at \
             least 256 KiB per worker; auto: as much as the limit of the container or cgroup \
             currently allows (default: 64)",
        ),
        Arg::new("memory-needed")
            .long("memory-needed")
            .help("print the megabytes that a container needs for these flags, and exit")
            .action(ArgAction::SetTrue),
        switch("disable-evictions", 'M', "return an error when memory is full instead of evicting"),
        with_value("conn-limit", 'c', "num", "maximum number of connections (default: 1024)")
            .alias("co"),
        with_value(
            "threads",
            't',
            "num",
            "workers, at most 256 (default: 4, or the number of cores if that is less)",
        ),
        with_value(
            "max-item-size",
            'I',
            "size",
            "largest item, in bytes or with a suffix: 1k to 1g, at most half of -m (default: 1m)",
        ),
        path(
            "memory-file",
            'e',
            "keep the records in this file, on tmpfs; after a stop by SIGUSR1 the next start loads \
             them",
        ),
        switch("enable-largepages", 'L', "use huge memory pages for all records"),
        with_value(
            "slab-growth-factor",
            'f',
            "num",
            "accepted for compatibility; there are no size classes",
        ),
        with_value(
            "slab-min-size",
            'n',
            "bytes",
            "accepted for compatibility; there are no size classes",
        ),
    ]
}

fn protocol_flags() -> [Arg; 12] {
    [
        with_value(
            "max-reqs-per-event",
            'R',
            "num",
            "requests of one connection before other connections are served \
             (default: 16 KiB of them)",
        ),
        switch("disable-cas", 'C', "return 0 as every CAS unique"),
        Arg::new("small-cas")
            .long("small-cas")
            .help("return CAS uniques of 31 bits, for clients that truncate longer ones")
            .action(ArgAction::SetTrue),
        with_value(
            "protocol",
            'B',
            "name",
            "ascii, binary, or auto: by a connection's first byte (default: auto)",
        )
        .aliases(["pr", "pro"]),
        switch(
            "enable-sasl",
            'S',
            "SASL PLAIN with the users in the file $MEMCACHED_SASL_PWDB; binary protocol only",
        ),
        path(
            "auth-file",
            'Y',
            "file of user:password lines for clients to log in with; text protocol only",
        ),
        switch(
            "enable-ssl",
            'Z',
            "encrypt TCP connections (TLS); -o ssl_chain_cert and ssl_key name the certificate",
        ),
        switch(
            "disable-flush-all",
            'F',
            "forbid flush_all, and cache_memlimit below the current limit",
        ),
        switch("disable-dumping", 'X', "forbid dumps of keys"),
        switch("disable-watch", 'W', "forbid watch"),
        Arg::new("disable-admin")
            .long("disable-admin")
            .help("forbid all client commands that affect other clients; implies -F, -X and -W")
            .action(ArgAction::SetTrue),
        Arg::new("prefix-delimiter")
            .short('D')
            .value_name("char")
            .help(
                "the character that ends a key's prefix; also turns `stats detail` on (default: :)",
            )
            .allow_hyphen_values(true),
    ]
}

fn operator_flags() -> [Arg; 9] {
    [
        long_only(
            "admin-socket",
            "file",
            "Unix socket for ringctl, or off (default: a private one for each port)",
        )
        .value_parser(value_parser!(PathBuf)),
        long_only(
            "restore",
            "file",
            "load this backup at the start; repeat the flag for each incremental backup after it",
        )
        .aliases(["res", "rest"])
        .value_parser(value_parser!(PathBuf))
        .action(ArgAction::Append),
        Arg::new("salvage")
            .long("salvage")
            .help("with --restore: skip damaged parts of the backups")
            .action(ArgAction::SetTrue),
        long_only(
            "keep",
            "when",
            "when the records of -e survive: graceful (after SIGUSR1), or always (also after \
             SIGTERM and SIGKILL) (default: graceful)",
        ),
        long_only(
            "downtime-max",
            "time",
            "drop saved records if the node was stopped for longer than this, counting only this \
             machine's uptime; 0 is no limit; no effect in a cluster (default: 1h, and 1m after a \
             crash)",
        ),
        Arg::new("check")
            .long("check")
            .help("test the flags, their files and this machine, change nothing, and exit")
            .action(ArgAction::SetTrue),
        Arg::new("log-changes")
            .long("log-changes")
            .aliases(["log", "log-"])
            .help("keep deletes, touches and flushes in the log, for incremental backups")
            .action(ArgAction::SetTrue),
        long_only(
            "scrub-seconds",
            "num",
            "check all memory for corrupted records once in this many seconds; 0 is off \
             (default: 86400)",
        ),
        long_only(
            "hash-seed",
            "hex",
            "for tests: hash keys with this seed instead of a random, secret one",
        ),
    ]
}

fn http_flags() -> [Arg; 3] {
    [
        long_only(
            "http",
            "addr",
            "[HOST:]PORT for the dashboard, /metrics, /healthz and /readyz; loopback without HOST \
             (default: off)",
        ),
        long_only(
            "http-password",
            "file",
            "the dashboard and /metrics ask for the password in this file",
        )
        .value_parser(value_parser!(PathBuf)),
        long_only(
            "http-name",
            "name",
            "a DNS name under which browsers may open the dashboard; can be repeated",
        )
        .action(ArgAction::Append),
    ]
}

fn upstream_flags() -> [Arg; 2] {
    [
        long_only("warm-timeout-ms", "num", "how long a miss waits for --warm-from (default: 100)"),
        Arg::new("warm-anyway")
            .long("warm-anyway")
            .help(
                "allow --warm-from without a durable state file; deleted keys may return after a \
                 restart",
            )
            .action(ArgAction::SetTrue),
    ]
}

fn compression_flags() -> [Arg; 2] {
    [
        Arg::new("compress")
            .long("compress")
            .help("compress cold values in a full cache; clients see no difference")
            .action(ArgAction::SetTrue),
        long_only("compress-except", "prefix", "never compress keys with this prefix; repeatable")
            .action(ArgAction::Append),
    ]
}

fn flash_flags() -> [Arg; 3] {
    [
        long_only(
            "flash-wait-ms",
            "num",
            "writes wait for the flash disk (ext_path) unless its latency is above this (default: \
             100)",
        ),
        long_only(
            "flash-write-limit",
            "size",
            "maximum bytes written to flash per day (default: no limit)",
        ),
        Arg::new("flash-buffered")
            .long("flash-buffered")
            .help("use the page cache for flash instead of direct I/O")
            .action(ArgAction::SetTrue),
    ]
}

fn switch(name: &'static str, letter: char, help: &'static str) -> Arg {
    Arg::new(name).short(letter).long(name).help(help).action(ArgAction::SetTrue)
}

fn counted(name: &'static str, letter: char, help: &'static str) -> Arg {
    switch(name, letter, help).action(ArgAction::Count)
}

fn with_value(name: &'static str, letter: char, value: &'static str, help: &'static str) -> Arg {
    // getopt takes the next argument as the value, even if it looks like a flag ("-1", "-u").
    Arg::new(name).short(letter).long(name).value_name(value).help(help).allow_hyphen_values(true)
}

/// Defines a flag that memcached does not have.
fn long_only(name: &'static str, value: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).value_name(value).help(help).allow_hyphen_values(true)
}

fn repeated(name: &'static str, letter: char, value: &'static str, help: &'static str) -> Arg {
    with_value(name, letter, value, help).action(ArgAction::Append)
}

fn path(name: &'static str, letter: char, help: &'static str) -> Arg {
    with_value(name, letter, "file", help).value_parser(value_parser!(PathBuf))
}
