//! Recognizes hosting platforms by their environment variables, to warn of a server that cannot meet the other instances.
//!
//! Invariant: a recognized host changes no setting.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use crate::gossip::member::Member;

/// The page with a recipe for each host.
const RECIPES: &str = "docs/hosts.md";

const SINGLE_INSTANCE: &str = "If you run one instance, ROOMCAST_SINGLE_INSTANCE=true turns this warning off";
/// How long a server with seeds may be the only instance before it warns.
const ONLY_INSTANCE_TIME: Duration = Duration::from_secs(60);

/// The first row whose variable is set applies. The text after `=` is a prefix of the value.
const HOSTS: [(&str, &str, Remedy); 13] = [
    ("AWS_EXECUTION_ENV=AWS_ECS", "Amazon ECS", Remedy::Container("SERVICE.NAMESPACE:7946")),
    ("ECS_CONTAINER_METADATA_URI_V4", "Amazon ECS", Remedy::Container("SERVICE.NAMESPACE:7946")),
    ("FLY_MACHINE_ID", "Fly.io", Remedy::Container("APP.internal:7946")),
    ("RAILWAY_REPLICA_ID", "Railway", Remedy::Container("SERVICE.railway.internal:7946")),
    ("RENDER_SERVICE_ID", "Render", Remedy::Container("$(RENDER_DISCOVERY_SERVICE):7946")),
    ("RENDER=true", "Render", Remedy::Container("$(RENDER_DISCOVERY_SERVICE):7946")),
    ("NOMAD_ALLOC_ID", "Nomad", Remedy::Seeds),
    ("HEROKU_PRIVATE_IP", "a Heroku Private Space", Remedy::Container("web.APP.app.localspace:7946")),
    ("DYNO", "Heroku", Remedy::None),
    ("CONTAINER_APP_NAME", "Azure Container Apps", Remedy::None),
    ("WEBSITE_INSTANCE_ID", "Azure App Service", Remedy::None),
    // After Render and Azure, which set this too, and before Cloud Run, whose variable Knative sets too.
    ("KUBERNETES_SERVICE_HOST", "Kubernetes", Remedy::Manifests),
    ("K_SERVICE", "Cloud Run", Remedy::None),
];

/// A platform that can run several instances of an application.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KnownHost {
    name: &'static str,
    remedy: Remedy,
    /// Whether `ROOMCAST_CONTAINER` has a value.
    has_container_setting: bool,
}

/// How the instances on a host form a cluster.
#[derive(Debug, Clone, Copy)]
enum Remedy {
    Manifests,
    /// With `ROOMCAST_CONTAINER`, and seeds like these.
    Container(&'static str),
    /// With seeds that depend on the team's setup.
    Seeds,
    /// The host documents no UDP traffic between instances.
    None,
}

impl KnownHost {
    pub(crate) fn recognize(get: impl Fn(&str) -> Option<String>, is_container: bool) -> Option<Self> {
        let is_set = |condition: &str| {
            let (variable, prefix) = condition.split_once('=').unwrap_or((condition, ""));
            get(variable).is_some_and(|value| value.starts_with(prefix))
        };
        let known = HOSTS.into_iter().find(|(condition, ..)| is_set(condition));
        let (name, remedy) = known
            .map(|(_, name, remedy)| (name, remedy))
            .or(is_container.then_some(("a container host", Remedy::Seeds)))?;
        Some(Self { name, remedy, has_container_setting: is_set("ROOMCAST_CONTAINER") })
    }

    pub(super) fn documents_udp(self) -> bool {
        !matches!(self.remedy, Remedy::None)
    }

    /// `has_seeds` is whether a seed can lead to another machine.
    pub(super) fn warning(self, has_seeds: bool) -> Option<String> {
        let name = self.name;
        let remedy = match self.remedy {
            Remedy::Container(_) if has_seeds && !self.has_container_setting => {
                return Some(format!(
                    "this server runs on {name} without ROOMCAST_CONTAINER=true, so it can take clients before it has found the other \
                     instances, and a crash makes clients reload: see {RECIPES}. ROOMCAST_CONTAINER=false turns this warning off"
                ));
            }
            _ if has_seeds => return None,
            Remedy::Manifests => {
                "Use the headless Service and the variables of docs/kubernetes.md".to_owned()
            }
            Remedy::Container(seeds) => format!(
                "Set ROOMCAST_CONTAINER=true, ROOMCAST_SECRET, ROOMCAST_LISTEN and ROOMCAST_SEEDS={seeds}, as in {RECIPES}"
            ),
            Remedy::Seeds => {
                format!("Set ROOMCAST_SECRET, ROOMCAST_LISTEN and ROOMCAST_SEEDS, as in {RECIPES}")
            }
            Remedy::None => no_cluster(name),
        };
        Some(format!(
            "this server runs on {name}, and has no seeds on other machines, so its broadcasts reach no other instance. {remedy}. \
             {SINGLE_INSTANCE}"
        ))
    }
}

/// Warns if a server with seeds meets no other instance. A name that lists only the asking instance looks like a single replica. The
/// variables of a host without UDP do not suffice for that warning, because Dokku sets Heroku's.
pub(super) async fn expect_others(host: KnownHost, mut members: watch::Receiver<Arc<Vec<Member>>>) {
    let node = members.borrow()[0].id.clone();
    let has_other =
        |members: &Arc<Vec<Member>>| members.iter().any(|it| it.addr.ip() != members[0].addr.ip());
    if timeout(ONLY_INSTANCE_TIME, members.wait_for(has_other)).await.is_ok() {
        return;
    }
    let remedy = match host.remedy {
        Remedy::None => no_cluster(host.name),
        _ => "Check that ROOMCAST_SEEDS lists them all".to_owned(),
    };
    tracing::warn!(%node,
        "this server has found no other instance: if several run, their clients miss each other's messages. {remedy}. {SINGLE_INSTANCE}");
}

fn no_cluster(host: &str) -> String {
    format!(
        "No cluster is possible on {host}, which documents no UDP between instances: use an adapter with a broker, or a host of {RECIPES}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeBuilder;

    fn warning(variables: &[(&str, &str)], seeds: &[&str]) -> Option<String> {
        let get = |wanted: &str| Some(variables.iter().find(|(name, _)| *name == wanted)?.1.to_owned());
        let builder = NodeBuilder::from_vars(get).unwrap().seeds(seeds);
        builder.known_host?.warning(builder.has_remote_seeds())
    }

    #[test]
    fn a_server_without_seeds_names_its_host_and_the_remedy() {
        for (variables, name, remedy) in [
            (&[("DYNO", "web.2")][..], "Heroku", "No cluster is possible"),
            (&[("DYNO", "web.2"), ("HEROKU_PRIVATE_IP", "10.0.0.1")], "Private Space", "ROOMCAST_SEEDS="),
            (&[("K_SERVICE", "chat")], "Cloud Run", "No cluster is possible"),
            (&[("K_SERVICE", "chat"), ("KUBERNETES_SERVICE_HOST", "10.0.0.1")], "Kubernetes", "headless"),
            (&[("AWS_EXECUTION_ENV", "AWS_ECS_FARGATE")], "ECS", "ROOMCAST_CONTAINER=true"),
            (&[("RENDER", "true"), ("KUBERNETES_SERVICE_HOST", "10.0.0.1")], "Render", "ROOMCAST_SEEDS="),
            (&[("FLY_MACHINE_ID", "148e")], "Fly.io", "APP.internal:7946"),
            (&[("ROOMCAST_CONTAINER", "true")], "a container host", "ROOMCAST_SEEDS"),
        ] {
            for seeds in [&[][..], &["127.0.0.1:7946-7953", "localhost:7946"]] {
                let warning = warning(variables, seeds).unwrap();
                assert!(warning.contains(name) && warning.contains(remedy), "{warning}");
            }
            let single = [variables, &[("ROOMCAST_SINGLE_INSTANCE", "true")]].concat();
            assert_eq!(warning(&single, &[]), None);
        }
        assert_eq!(warning(&[], &[]), None);
        assert_eq!(warning(&[("AWS_EXECUTION_ENV", "CloudShell"), ("RENDER", "gpu")], &[]), None);
    }

    #[tokio::test]
    async fn a_server_with_seeds_warns_unless_it_meets_another_instance() {
        let node = crate::Node::builder().listen("127.0.0.1:0").start().await.unwrap();
        let own = node.members().remove(0);
        node.stop().await;
        let get = |name: &str| (name == "K_SERVICE").then(|| "chat".to_owned());
        let host = NodeBuilder::from_vars(get).unwrap().seeds(["chat:7946"]).doubtful_host().unwrap();
        tokio::time::pause();
        for (other, is_warned) in [("127.0.0.1:7947", true), ("10.0.0.2:7946", false)] {
            let other = Member { addr: other.parse().unwrap(), ..own.clone() };
            let (_published, members) = watch::channel(Arc::new(vec![own.clone(), other]));
            let log = crate::tests::log_of(expect_others(host, members)).await;
            assert_eq!(log.contains("no other instance") && log.contains("on Cloud Run"), is_warned);
        }
    }

    #[test]
    fn a_container_with_seeds_needs_the_container_setting() {
        let (fly, seeds) = (("FLY_MACHINE_ID", "148e"), ["chat.internal:7946"]);
        assert!(warning(&[fly], &seeds).unwrap().contains("without ROOMCAST_CONTAINER=true"));
        for value in ["true", "false"] {
            assert_eq!(warning(&[fly, ("ROOMCAST_CONTAINER", value)], &seeds), None);
        }
        assert_eq!(warning(&[("KUBERNETES_SERVICE_HOST", "10.0.0.1")], &seeds), None);
    }
}
