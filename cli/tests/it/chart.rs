//! Renders the Helm chart, and checks the result against the binary. What needs a cluster is in
//! `./x package`, which also validates the value sets in `chart/` on a Kubernetes.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::LazyLock;

use clap::Parser;
use coracle_cli::server::DRAIN_TIMEOUT;
use coracle_cli_base::args::Cli;
use serde_json::{Value, json};

use crate::deploy::tool;
use crate::offline::{coracle, home, text};

const EXAMPLES: [&str; 3] = ["trial", "production", "platform"];

static HELM: LazyLock<PathBuf> = LazyLock::new(|| tool("helm"));

fn checkout(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

/// Runs Helm with none of the user's settings. Neither `lint` nor `template` contacts a cluster.
fn helm(args: &[&str], chart: &Path) -> Output {
    let home = home();
    Command::new(&*HELM)
        .env_clear()
        .env("HOME", home.path())
        .args(args)
        .arg(chart)
        .output()
        .unwrap()
}

#[track_caller]
fn stdout(output: &Output) -> String {
    assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
    text(&output.stdout)
}

fn values(example: &str) -> String {
    format!("--values={}", checkout(&format!("cli/tests/it/chart/{example}.yaml")).display())
}

fn template(example: &str, set: &str) -> Output {
    let args = ["template", "--namespace=db", &values(example), "--set", set, "coracle"];
    helm(&args, &checkout("deploy/chart"))
}

/// The objects of a release.
struct Rendered(Vec<Value>);

impl Rendered {
    /// Renders a value set with some changes. A second chart converts the YAML to JSON.
    fn new(example: &str, set: &str) -> Rendered {
        const CONVERT: &str = r#"{{ $all := list }}
            {{- range .Files.Get "input" | splitList "\n---\n" }}
            {{- $all = append $all (fromYaml .) }}{{ end }}
            {{- dict "items" $all | toJson }}"#;
        let (input, chart) = (stdout(&template(example, set)), home());
        fs::create_dir(chart.path().join("templates")).unwrap();
        for (name, content) in [
            ("Chart.yaml", "{apiVersion: v2, name: convert, version: 1.0.0}"),
            ("templates/all.yaml", CONVERT),
            ("input", input.as_str()),
        ] {
            fs::write(chart.path().join(name), content).unwrap();
        }
        let converted = stdout(&helm(&["template"], chart.path()));
        let list: Value = serde_json::from_str(&converted[converted.find('{').unwrap()..]).unwrap();
        Rendered(list["items"].as_array().unwrap().clone())
    }

    /// Returns the object of a kind whose name ends with `suffix`.
    #[track_caller]
    fn find(&self, kind: &str, suffix: &str) -> &Value {
        let is_named = |it: &Value| it["metadata"]["name"].as_str().unwrap().ends_with(suffix);
        self.0.iter().find(|it| it["kind"] == kind && is_named(it)).unwrap()
    }

    fn pod(&self) -> &Value {
        &self.find("StatefulSet", "")["spec"]["template"]
    }

    fn container(&self) -> &Value {
        &self.pod()["spec"]["containers"][0]
    }

    /// Returns the variables of the first pod, which has no zone label.
    fn env(&self) -> BTreeMap<String, String> {
        let set = self.find("StatefulSet", "")["metadata"]["name"].as_str().unwrap();
        let pod = format!("{set}-0");
        let shared = self.container()["envFrom"][0]["configMapRef"]["name"].as_str().unwrap();
        let mut env: BTreeMap<String, String> =
            serde_json::from_value(self.find("ConfigMap", shared)["data"].clone()).unwrap();
        for variable in self.container()["env"].as_array().unwrap() {
            let value = match variable.get("valueFrom") {
                Some(from) if from["fieldRef"]["fieldPath"] == "metadata.name" => pod.clone(),
                Some(from) if from.to_string().contains("pod-index") => "0".to_owned(),
                Some(_) => String::new(),
                None => variable["value"].as_str().unwrap().replace("$(POD_NAME)", &pod),
            };
            let name = variable["name"].as_str().unwrap();
            assert!(env.insert(name.to_owned(), value).is_none(), "{name} is set twice");
        }
        env
    }
}

#[test]
fn helm_finds_no_fault() {
    for example in EXAMPLES {
        stdout(&helm(&["lint", "--strict", &values(example)], &checkout("deploy/chart")));
    }
}

#[test]
fn the_binary_accepts_each_pod() {
    for example in EXAMPLES {
        let (rendered, home) = (Rendered::new(example, ""), home());
        let args: Vec<String> =
            serde_json::from_value(rendered.container()["args"].clone()).unwrap();
        Cli::try_parse_from(["coracle".to_owned()].iter().chain(&args)).unwrap();
        // This validates the settings as `config check` does.
        let mut show = coracle(home.path(), &["config", "show"]);
        let shown = stdout(&show.envs(rendered.env()).output().unwrap());
        let expected: &[&str] = match example {
            "trial" => {
                &["insecure = true", "bootstrap_expect = 1", "slot = 0", "stop_delay = \"10s\""]
            }
            "production" => &[
                "insecure = false",
                "bootstrap_expect = 3",
                "credentials = \"/etc/coracle/credentials/node.pem\"",
                "requests_in_flight = 2000000",
                "allow = [\"s3://bucket/prod\", \"s3://bucket/other\"]",
            ],
            _ => &[
                "bootstrap_expect = 0",
                "credentials = \"/etc/coracle/credentials\"",
                "zone = \"east\"",
                "advertise_peer = \"orders-0.orders-headless.db.svc.east.example.org:7500\"",
            ],
        };
        for setting in expected {
            assert!(shown.contains(setting), "{example} lacks {setting}:\n{shown}");
        }
    }
}

#[test]
fn storage_keys_come_from_a_secret_in_their_order() {
    let rendered = Rendered::new("trial", "encryption.secret=disk,encryption.keys={new,old}");
    assert_eq!(rendered.pod()["spec"]["volumes"][0]["secret"]["secretName"], "disk");
    let dir = rendered.container()["volumeMounts"][1]["mountPath"].as_str().unwrap();
    assert_eq!(rendered.env()["CORACLE__STORAGE__KEYS"], format!("{dir}/new,{dir}/old"));
}

#[test]
fn a_pod_without_an_index_label_starts() {
    let (mut env, home) = (Rendered::new("trial", "").env(), home());
    assert!(env.insert("CORACLE__NODE__SLOT".to_owned(), String::new()).is_some());
    stdout(&coracle(home.path(), &["config", "show"]).envs(env).output().unwrap());
}

#[test]
fn seeds_follow_the_replicas_and_restart_no_pod() {
    let single = Rendered::new("trial", "");
    let seed = |number| format!("coracle-{number}.coracle-headless.db.svc.cluster.local:7500");
    assert_eq!(single.env()["CORACLE__LISTEN__ADVERTISE_PEER"], seed(0));
    for (set, seeds, expected) in
        [("replicas=2", 2, "2"), ("replicas=7", 3, "3"), ("bootstrap=false", 1, "0")]
    {
        let changed = Rendered::new("trial", set);
        let seeds: Vec<String> = (0..seeds).map(seed).collect();
        assert_eq!(changed.env()["CORACLE__CLUSTER__JOIN"], seeds.join(","));
        assert_eq!(changed.env()["CORACLE__CLUSTER__BOOTSTRAP_EXPECT"], expected);
        assert_eq!(changed.pod(), single.pod(), "{set}");
    }
    assert_ne!(Rendered::new("trial", "config.limits.connections=99").pod(), single.pod());
}

#[test]
fn bootstrap_ends_an_hour_after_the_install() {
    const UNTIL: &str = "CORACLE__CLUSTER__BOOTSTRAP_UNTIL";
    let until: u64 = Rendered::new("trial", "").env()[UNTIL].parse().unwrap();
    let left = until - std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    assert!((3_000..=3_600).contains(&left), "{left}");
    let args = ["template", "--is-upgrade", &values("trial"), "coracle"];
    let upgraded = stdout(&helm(&args, &checkout("deploy/chart")));
    assert!(upgraded.contains("BOOTSTRAP_EXPECT: \"0\"") && !upgraded.contains(UNTIL));
}

#[test]
fn a_release_in_one_region_finds_the_others() {
    let set = "bootstrap=false,region=fra,roundTrip=250ms,voterRoundTrip=20ms,\
         seeds={ams.example:7500,lon.example:7500}";
    let (rendered, home) = (Rendered::new("trial", set), home());
    let own = "coracle-0.coracle-headless.db.svc.cluster.local:7500";
    let seeds = format!("{own},ams.example:7500,lon.example:7500");
    assert_eq!(rendered.env()["CORACLE__CLUSTER__JOIN"], seeds);
    assert_eq!(rendered.env()["CORACLE_REGION"], "fra", "for a ring's restore and export");
    let mut show = coracle(home.path(), &["config", "show"]);
    let shown = stdout(&show.envs(rendered.env()).output().unwrap());
    for setting in [
        "region = \"fra\"",
        "round_trip = \"250ms\"",
        "voter_round_trip = \"20ms\"",
        "bootstrap_expect = 0",
    ] {
        assert!(shown.contains(setting), "{setting}:\n{shown}");
    }
}

#[test]
fn pods_match_the_image_and_stop_one_at_a_time() {
    let rendered = Rendered::new("production", "");
    let (pod, container) = (&rendered.pod()["spec"], rendered.container());
    let version = env!("CARGO_PKG_VERSION");
    assert_eq!(container["image"], format!("registry.example.org/coracle:{version}"));
    let labels = &rendered.find("StatefulSet", "")["metadata"]["labels"];
    assert_eq!(labels["helm.sh/chart"], format!("coracle-{version}"));
    let image = fs::read_to_string(checkout("deploy/package/files/image.json")).unwrap();
    let image: Value = serde_json::from_str(&image).unwrap();
    let user = &pod["securityContext"];
    assert_eq!(image["User"], format!("{}:{}", user["runAsUser"], user["fsGroup"]));

    let number = |value: &Value| value.as_u64().unwrap();
    assert_eq!(rendered.env()["CORACLE__NODE__STOP_DELAY"], "45s");
    assert!(number(&pod["terminationGracePeriodSeconds"]) >= 45 + DRAIN_TIMEOUT.as_secs() + 5);
    let live = &container["livenessProbe"];
    assert!((number(&live["failureThreshold"]) - 1) * number(&live["periodSeconds"]) >= 60);
    assert_eq!(container["readinessProbe"]["httpGet"]["path"], "/readyz?strict");
    assert_eq!(rendered.find("PodDisruptionBudget", "")["spec"]["maxUnavailable"], 1);
    assert_eq!(rendered.find("Service", "-headless")["spec"]["publishNotReadyAddresses"], true);
    assert!(pod["affinity"]["podAntiAffinity"].to_string().contains("requiredDuring"));
}

#[test]
fn a_follower_reaches_the_nodes_without_counting_as_one() {
    assert!(Rendered::new("production", "").0.iter().all(|it| it["kind"] != "Deployment"));
    let rendered = Rendered::new("platform", "");
    let pod = &rendered.find("Deployment", "-follower")["spec"]["template"];
    let container = &pod["spec"]["containers"][0];
    let args: Vec<String> = serde_json::from_value(container["args"].clone()).unwrap();
    assert_eq!(args[..3], ["standby", "follow", "s3://bucket/west/main"]);
    Cli::try_parse_from(["coracle".to_owned()].iter().chain(&args)).unwrap();
    assert_eq!(container["env"][0]["value"], "orders.db.svc:7400");
    assert_eq!(container["env"][1]["value"], rendered.env()["CORACLE_CREDENTIALS"]);
    assert_eq!(container["image"], rendered.container()["image"]);
    assert_eq!(container["resources"]["requests"]["ephemeral-storage"], "2Gi");
    let name = "app.kubernetes.io/name";
    let nodes = &rendered.find("Service", "orders")["spec"]["selector"];
    assert_ne!(pod["metadata"]["labels"][name], nodes[name]);
}

#[test]
fn a_restore_waits_for_the_operator() {
    assert!(Rendered::new("production", "").0.iter().all(|it| it["kind"] != "CronJob"));
    let rendered = Rendered::new("platform", "");
    let spec = &rendered.find("CronJob", "orders-restore")["spec"];
    assert_eq!(spec["suspend"], true);
    let container = &spec["jobTemplate"]["spec"]["template"]["spec"]["containers"][0];
    let args: Vec<String> = serde_json::from_value(container["args"].clone()).unwrap();
    assert_eq!(args, ["restore", "s3://bucket/west/main", "--all"]);
    assert_eq!(rendered.pod(), Rendered::new("platform", "restore=null").pod());
}

#[test]
fn every_pod_has_one_place_for_temporary_files() {
    let own = "extraVolumes[0].name=own,extraVolumeMounts[0].name=own,\
               extraVolumeMounts[0].mountPath=/tmp/";
    for (set, volume) in [("", "coracle-tmp"), (own, "own")] {
        let rendered = Rendered::new("platform", set);
        let follower = &rendered.find("Deployment", "")["spec"]["template"];
        let restore = &rendered.find("CronJob", "")["spec"]["jobTemplate"]["spec"]["template"];
        for pod in [rendered.pod(), follower, restore] {
            let mounts = pod["spec"]["containers"][0]["volumeMounts"].as_array().unwrap();
            let is_tmp = |it: &&Value| it["mountPath"].as_str().unwrap().starts_with("/tmp");
            let names: Vec<&Value> = mounts.iter().filter(is_tmp).map(|it| &it["name"]).collect();
            assert_eq!(names, [volume]);
            assert_eq!(pod["spec"]["volumes"], rendered.pod()["spec"]["volumes"]);
        }
    }
}

#[test]
fn rollouts_are_guarded_by_default_where_that_is_possible() {
    for (set, version, is_guarded) in
        [("", "1.30.0", true), ("", "1.29.0", false), ("rolloutGuard=false", "1.34.0", false)]
    {
        let version = format!("--kube-version={version}");
        let args = ["template", &version, &values("production"), "--set", set, "coracle"];
        let rendered = stdout(&helm(&args, &checkout("deploy/chart")));
        for part in ["kind: ValidatingAdmissionPolicy", "coracle/rollout-guard: \"true\""] {
            assert_eq!(rendered.contains(part), is_guarded, "{part} with {set:?} {version}");
        }
    }
}

#[test]
fn an_autoscaler_follows_the_wanted_number_behind_a_guard() {
    let fixed = Rendered::new("production", "");
    let set = "autoscaling.enabled=true,persistence.whenScaled=Delete";
    let scaled = Rendered::new("production", set);
    let (before, after) = (fixed.find("StatefulSet", ""), scaled.find("StatefulSet", ""));
    assert_eq!((&before["metadata"], fixed.pod()), (&after["metadata"], scaled.pod()));
    assert_eq!(before["spec"]["replicas"], after["spec"]["replicas"]);
    let retention = "persistentVolumeClaimRetentionPolicy";
    assert!(before["spec"][retention].is_null());
    assert_eq!(after["spec"][retention], json!({"whenScaled": "Delete", "whenDeleted": "Retain"}));
    assert!(fixed.0.iter().all(|it| it["kind"] != "ScaledObject"));

    let object = &scaled.find("ScaledObject", "")["spec"];
    assert_eq!(object["scaleTargetRef"]["name"], after["metadata"]["name"]);
    assert!(object["maxReplicaCount"] == 1000 && object["fallback"].is_null(), "{object}");
    let pods = &after["spec"]["replicas"];
    let url = format!("http://coracle-scale.db.svc.cluster.local:7600/scale?default={pods}");
    assert_eq!(object["triggers"][0]["metadata"]["url"], url);
    assert_eq!(scaled.find("Service", "coracle-scale")["spec"]["ports"][0]["port"], 7600);
    let policy = &scaled.find("ValidatingAdmissionPolicy", ".replicas")["metadata"]["name"];
    let binding = scaled.find("ValidatingAdmissionPolicyBinding", ".replicas");
    assert_eq!(&binding["spec"]["policyName"], policy);
}

#[test]
fn autoscaling_fits_the_version_of_kubernetes() {
    let render = |version: &str| {
        let (version, trial) = (format!("--kube-version={version}"), values("trial"));
        let args = ["template", &version, &trial, "--set=autoscaling.enabled=true", "coracle"];
        helm(&args, &checkout("deploy/chart"))
    };
    assert!(text(&render("1.29.0").stderr).contains("autoscaling.guard=false"));
    assert!(!stdout(&render("1.34.0")).contains("tolerance:"));
    assert_eq!(stdout(&render("1.35.0")).matches("tolerance: \"0\"").count(), 2);
}

#[test]
fn openshift_assigns_the_ids() {
    let openshift = "--api-versions=security.openshift.io/v1";
    let args = ["template", openshift, &values("trial"), "coracle"];
    let rendered = stdout(&helm(&args, &checkout("deploy/chart")));
    assert!(rendered.contains("runAsNonRoot: true"), "{rendered}");
    for id in ["runAsUser:", "runAsGroup:", "fsGroup:"] {
        assert!(!rendered.contains(id), "{id}");
    }
}

#[test]
fn monitoring_files_arrive_whole() {
    let rendered = Rendered::new("production", "");
    let read = |name: &str| fs::read_to_string(checkout("deploy/monitoring").join(name)).unwrap();
    let dashboard = rendered.find("ConfigMap", "-dashboard");
    assert_eq!(dashboard["data"]["coracle.json"], read("dashboard.json"));
    let rule = rendered.find("PrometheusRule", "");
    let rules = rule["spec"].to_string();
    for (file, key) in [("alerts.yml", "alert"), ("rules.yml", "record")] {
        let count = read(file).matches(&format!("- {key}: ")).count();
        assert_eq!(rules.matches(&format!("\"{key}\":")).count(), count, "{file}");
    }
    assert!(rules.contains("{{ $labels.instance }}"));
    assert!(rules.contains("https://wiki.example.org/runbooks#slow") && !rules.contains("file://"));
    let monitor = rendered.find("PodMonitor", "");
    assert_eq!(monitor["spec"]["selector"], rendered.find("StatefulSet", "")["spec"]["selector"]);
    assert!(monitor["spec"]["podMetricsEndpoints"][0]["scheme"].is_null());
    let secured = Rendered::new("production", "monitoring.tokenSecret=scraper");
    let endpoint = &secured.find("PodMonitor", "")["spec"]["podMetricsEndpoints"][0];
    assert_eq!(endpoint["scheme"], "https");
    assert_eq!(endpoint["authorization"]["credentials"]["name"], "scraper");
    assert_eq!(endpoint["tlsConfig"]["serverName"], coracle_proto::credentials::NODE_NAME);
    for object in [dashboard, rule, monitor] {
        assert_eq!(object["metadata"]["labels"]["release"], json!("prometheus"));
    }
}

#[test]
fn bad_values_are_refused_with_a_remedy() {
    for (set, message) in [
        ("image.repository=", "--set image.repository=REGISTRY/coracle"),
        ("insecure=false", "'*.coracle-headless.db.svc.cluster.local'"),
        ("trustBundle=bundle", "needs credentialsFormat=tls"),
        ("fullnameOverride=1st", "must begin with a letter"),
        ("config.limit.connections=99", "config.limit is no section. There are: backup, "),
        ("config.limits.conections=99", "In limits there are: connections, "),
        ("config.node.stop_delay=1s", "Use the value stopDelaySeconds"),
        ("config.observability.audit=false", "Put the word in quotes"),
        ("config.limits.connections=1", "Write a whole number from 16"),
        ("extraEnv[0].name=CORACLE__LISTEN__PEER", "which the chart sets"),
        ("standby.follow=s3://bucket/west/main", "coracle init --standby-of"),
        ("restore.from=s3://bucket/prod/main", "must say what to restore"),
        ("seeds={ams.example:7500}", "coracle init --regions"),
        ("config.node.slot=1", "is set by the chart"),
        ("persistence.whenScaled=Delete", "needs autoscaling.enabled and autoscaling.guard"),
        ("roundTrip=1s", "/roundTrip"),
        ("roundTrip=10ms,voterRoundTrip=20ms", "Set roundTrip to at least 20ms"),
        ("replicaCount=5", "replicaCount"),
        ("replicas=three", "want integer"),
        ("antiAffinity=none", "'hard', 'soft'"),
        ("persistence.size=100GB", "/persistence/size"),
    ] {
        let output = template("trial", set);
        let error = text(&output.stderr);
        assert!(!output.status.success() && error.contains(message), "{set}: {error}");
    }
}

#[test]
fn commands_in_the_manual_parse() {
    let manual = fs::read_to_string(checkout("docs/kubernetes.md")).unwrap();
    let lines = manual.lines().map(|line| line.trim_start_matches("kubectl exec coracle-0 -- "));
    let commands: Vec<&str> = lines.filter(|line| line.starts_with("coracle ")).collect();
    assert!(commands.len() > 5, "{commands:?}");
    for command in commands {
        let words = command.split_whitespace().take_while(|word| *word != "#");
        if let Err(error) = Cli::try_parse_from(words) {
            panic!("{command}: {error}");
        }
    }
}
