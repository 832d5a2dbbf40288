//! Tests that gather and validate settings the same way a node does at startup.

use std::path::PathBuf;
use std::time::Duration;

use a3_protocol::topology::bootstrap::JoinMode;

use super::table::{Setting, SettingDefault, SettingKind, TABLE};
use super::*;

fn flags(flags: &[(&'static str, &str)]) -> ConfigSources {
    ConfigSources {
        flags: flags.iter().map(|(n, t)| (*n, (*t).to_owned())).collect(),
        ..ConfigSources::default()
    }
}

fn environment(variables: &[(&str, &str)]) -> ConfigSources {
    let environment = variables.iter().map(|(n, t)| ((*n).to_owned(), (*t).to_owned())).collect();
    ConfigSources { environment, ..ConfigSources::default() }
}

fn file(content: &str) -> ConfigSources {
    ConfigSources {
        file: Some((PathBuf::from("a3.toml"), content.to_owned())),
        ..ConfigSources::default()
    }
}

fn load(sources: &ConfigSources) -> Result<Config, ConfigError> {
    RawConfig::gather(sources).and_then(|raw| validate(&raw))
}

fn load_error(sources: &ConfigSources) -> String {
    load(sources).expect_err("these settings are invalid").to_string()
}

#[test]
fn rules_by_prefix_are_checked_and_compared_by_their_meaning() {
    let hash = |text| load(&flags(&[("DEFAULT_TTL", text)])).unwrap().prefix_rules_hash();
    assert_eq!(hash("a/=1h,b=c/=none"), hash(" b=c/=none, a/=60m"));
    assert_ne!(hash("a/=1h"), hash("a/=2h"));

    for text in ["7d", "a/=7", "a/=0s", "a/=1h,a/=2h"] {
        assert!(
            load_error(&flags(&[("DEFAULT_TTL", text)])).contains("such as cache/=7d"),
            "{text}"
        );
    }

    assert!(load_error(&flags(&[("PREFIX_BYTES_MAX", "a/=65MiB")])).contains("up to 64MiB"));
    for text in ["a/", "a/=80", "a/=0%", "a/=101%", "a/=1GiB"] {
        assert!(load_error(&flags(&[("PREFIX_DISK_MAX", text)])).contains("cache/=80%"), "{text}");
    }
    assert_ne!(
        load(&flags(&[("PREFIX_DISK_MAX", "a/=80%")])).unwrap().prefix_rules_hash(),
        hash("")
    );
}

#[test]
fn host_name_gives_the_number_and_only_the_first_hosts_bootstrap() {
    let on = |host: &str| ConfigSources {
        host_name: host.to_owned(),
        ..environment(&[("NODE_NUM", "hostname"), ("SEEDS", "a3:50051"), ("CLUSTER_SIZE", "3")])
    };

    for (host, node, place) in [
        ("a3-0", 1, JoinMode::Any),
        ("my-7-a3-2.a3.shop-1.svc", 3, JoinMode::Any),
        ("a3-3", 4, JoinMode::JoinOnly),
    ] {
        let config = load(&on(host)).unwrap();
        assert_eq!((config.node.0, config.place, config.http_port), (node, place, 8001), "{host}");
    }

    for host in ["a3", "a3-7d9f8-x2x4z", "a3-", "a3-65535", ""] {
        assert!(load_error(&on(host)).contains("does not end in a number"), "{host}");
    }
    assert!(load_error(&environment(&[("REJOIN", "true")])).contains("REJOIN requires SEEDS"));
}

/// Returns a valid value for the setting that differs from its default.
fn other_than_default(setting: &Setting) -> &'static str {
    match setting.kind {
        SettingKind::Number { .. } => "7",
        SettingKind::TtlRules => "a/=7d,a/b=none",
        SettingKind::SizeRules => "a/=7MiB",
        SettingKind::PercentRules => "a/=70%",
        SettingKind::Switch => "true",
        SettingKind::Choice(words) => words.last().expect("a choice has words"),
        SettingKind::Duration { .. } => "7s",
        SettingKind::Bytes { .. } => "64MiB",
        SettingKind::IpAddress => "127.0.0.2",
        SettingKind::Host => "127.0.0.3",
        SettingKind::Hosts => "a.example,b.example",
        SettingKind::Addresses => "a.example:1,[::1]:2",
        SettingKind::Origins => "https://a.example,http://[::1]:8080",
        SettingKind::Path => "elsewhere",
        SettingKind::Text { .. } | SettingKind::LogFilter => "warn",
    }
}

#[test]
fn every_setting_works_from_flag_environment_and_file() {
    let defaults = load(&ConfigSources::default()).unwrap();
    for setting in TABLE {
        let text = other_than_default(setting);
        let prerequisites: &[(&str, &str)] = match setting.name {
            // This number equals the default, so only the seeds differ.
            "SEEDS" => &[("NODE_NUM", "1")],
            "REJOIN" => &[("NODE_NUM", "1"), ("SEEDS", "a.example:1")],
            "TLS_CERT" => &[("TLS_KEY", "key.pem"), ("CLUSTER_CA", "cluster.pem")],
            "TLS_KEY" => &[("TLS_CERT", "tls.pem"), ("CLUSTER_CA", "cluster.pem")],
            _ => &[],
        };

        let with = |name: &'static str| [&[(name, text)], prerequisites].concat();
        let line = |(name, text): &(&str, &str)| format!("{} = {text:?}\n", name.to_lowercase());
        let line: String = with(setting.name).iter().map(line).collect();
        let cases = [
            ("flag", flags(&with(setting.name))),
            ("environment", environment(&with(setting.name))),
            ("a3.toml:1", file(&line)),
        ];

        let mut configs = Vec::new();
        for (origin, sources) in cases {
            let raw = RawConfig::gather(&sources).unwrap();
            let stated = raw.get(setting).unwrap();
            assert_eq!(
                (stated.text.as_deref(), stated.origin.to_string().as_str()),
                (Some(text), origin)
            );
            configs.push(
                validate(&raw).unwrap_or_else(|e| panic!("{} from {origin}: {e}", setting.name)),
            );
        }

        assert!(configs.iter().all(|c| *c == configs[0]), "{} differs by source", setting.name);
        assert_ne!(configs[0], defaults, "{} changes nothing", setting.name);
    }
}

#[test]
fn cors_origin_needs_exactly_a_scheme_and_a_host() {
    for bad in [
        "a.example",
        "https://",
        "https://a.example/",
        "ftp://a.example",
        "https://a.example/x",
        "*",
        "https://u@a",
    ] {
        let error = load(&environment(&[("CORS_ORIGINS", bad)])).unwrap_err().to_string();
        assert!(error.contains("CORS_ORIGINS"), "{bad}: {error}");
    }
}

#[test]
fn every_default_is_valid() {
    for setting in TABLE {
        if let SettingDefault::Text(text) = setting.default {
            load(&flags(&[(setting.name, text)]))
                .unwrap_or_else(|e| panic!("{}: {e}", setting.name));
        }
    }
}

#[test]
fn flags_override_the_environment_and_both_the_file() {
    let mut sources = file("weight = 3\nzone = \"file\"\nrequest_timeout = \"3s\"\n");
    sources.environment = environment(&[("WEIGHT", "2"), ("ZONE", "environment")]).environment;
    sources.flags = flags(&[("WEIGHT", "9")]).flags;

    let config = load(&sources).unwrap();

    assert_eq!((config.weight, config.zone.as_deref()), (9, Some("environment")));
    assert_eq!(config.request_timeout, Duration::from_secs(3));
    assert_eq!(config.hint_window, Duration::from_secs(3 * 3600));
    assert_eq!(config.gc_grace, Duration::from_secs(24 * 3600));
}

#[test]
fn ports_and_data_dir_follow_the_node_number() {
    let config = load(&environment(&[("NODE_NUM", "3"), ("HTTP_PORT", "")])).unwrap();
    assert_eq!((config.http_port, config.grpc_port), (8003, 50_053));
    assert_eq!(config.data_dir, PathBuf::from("data/node3"));
    assert_eq!(config.mesh_address(), "127.0.0.1:50053");

    assert!(load_error(&environment(&[("NODE_NUM", "20000")])).contains("GRPC_PORT must be set"));
    assert!(
        load_error(&flags(&[("HTTP_PORT", "9000"), ("GRPC_PORT", "9000")])).contains("both 9000")
    );
}

#[test]
fn env_file_may_have_windows_line_ends() {
    let config = load(&environment(&[("NODE_NUM", "3\r"), ("HTTP_PORT", "\r"), ("ZONE", "a\r")]));
    let config = config.unwrap();
    assert_eq!((config.http_port, config.zone.as_deref()), (8003, Some("a")));
}

#[test]
fn node_number_is_required_with_seeds() {
    let seeds = ("SEEDS", " 127.0.0.1:50051, [::1]:50052 ,");
    assert!(load_error(&environment(&[seeds])).contains("NODE_NUM must be set"));

    let config = load(&environment(&[seeds, ("NODE_NUM", "2")])).unwrap();
    assert_eq!(config.seeds, ["127.0.0.1:50051", "[::1]:50052"]);

    for bad in ["127.0.0.1", "host:0", "host:70000", ":50051", "::1:50051", "[::1]", "a b:1"] {
        assert!(
            load_error(&environment(&[("SEEDS", bad), ("NODE_NUM", "2")])).contains("host:port"),
            "{bad}"
        );
    }
}

#[test]
fn node_off_loopback_needs_an_address_and_a_ca_or_mesh_insecure() {
    let anywhere = ("BIND_ADDR", "0.0.0.0");
    let insecure = ("MESH_INSECURE", "true");

    assert!(load_error(&environment(&[anywhere, insecure])).contains("a wildcard address"));
    assert!(
        load_error(&environment(&[anywhere, insecure, ("ADVERTISE_ADDR", "127.0.0.1")]))
            .contains("cannot reach")
    );
    assert!(
        load_error(&environment(&[anywhere, insecure, ("ADVERTISE_ADDR", "localhost")]))
            .contains("cannot reach")
    );
    assert!(load_error(&environment(&[anywhere, ("ADVERTISE_ADDR", "n1")])).contains("no TLS"));

    let config = load(&environment(&[anywhere, insecure, ("ADVERTISE_ADDR", "n1")])).unwrap();
    assert_eq!(
        (config.mesh_listen().to_string(), config.mesh_address()),
        ("0.0.0.0:50051".into(), "n1:50051".into())
    );
    assert!(config.warnings[0].contains("has no TLS"));

    let ca = ("CLUSTER_CA", "cluster.pem");
    let advertised = ("ADVERTISE_ADDR", "n1");
    let config = load(&environment(&[anywhere, ca, advertised])).unwrap();
    assert_eq!(config.warnings, [] as [&str; 0]);
    let config = load(&environment(&[anywhere, ca, advertised, insecure])).unwrap();
    assert!(config.warnings[0].contains("nodes without TLS"));

    let config = load(&environment(&[("BIND_ADDR", "::1")])).unwrap();
    assert_eq!(config.http_address(), "[::1]:8001");
}

#[test]
fn own_certificate_needs_its_key_and_a_ca() {
    let certificate = ("TLS_CERT", "tls.pem");
    let key = ("TLS_KEY", "key.pem");

    for alone in [certificate, key] {
        assert!(load_error(&environment(&[alone])).contains("set both"));
    }
    assert!(load_error(&environment(&[certificate, key])).contains("a3 ca new"));
}

#[test]
fn rest_off_loopback_needs_a_ca_or_consent() {
    let anywhere = ("HTTP_BIND_ADDR", "0.0.0.0");
    let open = ("HTTP_OPEN", "true");
    let warnings = |settings: &[(&str, &str)]| load(&environment(settings)).unwrap().warnings;

    assert!(load_error(&environment(&[anywhere])).contains("HTTP_OPEN=true"));
    assert!(warnings(&[anywhere, open])[0].contains("0.0.0.0:8001 requires no access token"));
    assert_eq!(warnings(&[anywhere, ("MESH_INSECURE", "true")]).len(), 1);
    assert_eq!(warnings(&[anywhere, open, ("CLUSTER_CA", "cluster.pem")]), [""; 0]);
}

#[test]
fn rest_may_listen_beyond_loopback_without_the_mesh() {
    let config =
        load(&environment(&[("HTTP_BIND_ADDR", "0.0.0.0"), ("HTTP_OPEN", "true")])).unwrap();
    let listens = [config.http_listen(), config.mesh_listen()].map(|at| at.to_string());
    assert_eq!(listens, ["0.0.0.0:8001", "127.0.0.1:50051"]);
    assert_eq!(config.http_address(), "127.0.0.1:8001");

    let config = load(&environment(&[("BIND_ADDR", "::1")])).unwrap();
    assert_eq!(config.http_listen().to_string(), "[::1]:8001");
}

#[test]
fn loopback_address_is_rejected_with_remote_seeds() {
    let number = ("NODE_NUM", "4");
    let remote_seeds = ("SEEDS", "127.0.0.1:50051,10.0.0.1:50051");

    let error = load_error(&environment(&[number, remote_seeds]));
    assert!(
        error.contains("another machine (10.0.0.1:50051), but ADVERTISE_ADDR is 127.0.0.1"),
        "{error}"
    );
    assert!(
        load_error(&environment(&[number, ("SEEDS", "[fd00::1]:1")])).contains("([fd00::1]:1)")
    );

    let advertised = ("ADVERTISE_ADDR", "10.0.0.4");
    let open =
        [number, remote_seeds, ("BIND_ADDR", "0.0.0.0"), ("MESH_INSECURE", "true"), advertised];
    load(&environment(&open)).unwrap();
    load(&environment(&[number, ("SEEDS", "[::1]:50051,localhost:50052")])).unwrap();
    load(&environment(&[number, ("SEEDS", "n1:50051")])).unwrap();
}

#[test]
fn all_invalid_values_are_reported_with_their_source() {
    let mut sources = file("\n\nweight = 5000\ndurability = \"soon\"\n");
    sources.environment =
        environment(&[("GC_GRACE", "24"), ("DEBUG_LOG", "perhaps"), ("LOG_FILTER", "a=b=c")])
            .environment;
    sources.flags = flags(&[("VALUE_BYTES_MAX", "65MiB")]).flags;

    let problems = load(&sources).expect_err("bad").problems;

    for part in [
        "a3.toml:3: weight is \"5000\", but must be a whole number from 0 to 1000",
        "a3.toml:4: durability is \"soon\", but must be full or normal",
        "GC_GRACE is \"24\", but must be a duration with a unit, such as 30s, from 1s to 365d",
        "DEBUG_LOG is \"perhaps\", but must be true or false",
        "LOG_FILTER is \"a=b=c\", but must be level or target=level",
        "--value-bytes-max is \"65MiB\", but must be a size from 1B to 64MiB",
    ] {
        assert!(problems.iter().any(|p| p.starts_with(part)), "{part} is not in {problems:#?}");
    }
    assert_eq!(problems.len(), 6);
}

#[test]
fn file_errors_name_the_line_and_the_nearest_setting() {
    assert_eq!(
        load_error(&file("zone = \"a\"\nreplicaton_factor = 3\n")),
        "a3.toml:2: replicaton_factor is not a setting; did you mean replication_factor?"
    );

    for variables in ["ZONE=a", "WEIGHT=1", "export WEIGHT=1"] {
        assert!(load_error(&file(variables)).contains("takes a TOML file"), "{variables}");
    }

    assert_eq!(load_error(&file("colour = 1")), "a3.toml:1: colour is not a setting");
    assert_eq!(load_error(&file("weight = 1.5")), "a3.toml:1: weight does not accept a fraction");
    assert_eq!(load_error(&file("zone = [\"a\"]")), "a3.toml:1: zone does not accept this list");
    assert!(
        load_error(&file("[weight]\nx = 1"))
            .starts_with("a3.toml:1: weight does not accept a section")
    );
    assert!(load_error(&file("weight = 1\nweight = 2")).starts_with("a3.toml:2: "));
    assert!(load_error(&file("zone = \"a\nweight = 1")).starts_with("a3.toml:1: "));

    let config =
        load(&file("seeds = [\"a:1\", \"b:2\"]\nnode_num = 4\nmesh_insecure = true")).unwrap();
    assert_eq!(
        (config.seeds, config.mesh_insecure),
        (vec!["a:1".to_owned(), "b:2".to_owned()], true)
    );
    let config = load(&file("http_hosts = [\"a.example\", \"b.example\"]")).unwrap();
    assert_eq!(config.http_hosts, ["a.example", "b.example"]);
}

#[test]
fn unknown_and_unused_environment_variables_only_warn() {
    let variables = [("REPLICATON_FACTOR", "3"), ("GOSSIP_PORT", "7946"), ("PATH", "/bin")];
    let config = load(&environment(&variables)).unwrap();

    assert_eq!(config.replication_factor, 2);
    assert_eq!(config.warnings.len(), 2);
    assert!(
        config.warnings[0]
            .contains("REPLICATON_FACTOR is not a setting; did you mean REPLICATION_FACTOR?")
    );
    assert!(config.warnings[1].contains("GOSSIP_PORT is not used"));
}

#[test]
fn short_gc_grace_only_warns() {
    assert_eq!(
        load(&environment(&[("GC_GRACE", "12min")])).unwrap().warnings,
        Vec::<String>::new()
    );
    let warnings = load(&environment(&[("GC_GRACE", "11min")])).unwrap().warnings;
    assert!(warnings[0].contains("GC_GRACE is 11min, less than 12min"), "{warnings:?}");
}
