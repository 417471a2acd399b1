//! DolphinDB's configuration files as people write and copy them.

use super::{properties::matches_wildcard, *};
use crate::host::config_files::testing::{NODES, write_config_dir};

#[test]
fn bad_lines_are_problems_that_name_file_and_line() {
    for (name, text, place) in [
        ("cluster.nodes", "localSite,mode\nh:1:a,agent\nh:x:b,agent\n", "cluster.nodes:3"),
        ("cluster.nodes", "localSite,mode\nh:1:a,boss\n", "cluster.nodes:2"),
        ("cluster.nodes", "localSite,mode\nh:1:a,agent\nh:2:a,agent\n", "cluster.nodes:3"),
        ("cluster.nodes", "\nh:1:a,agent\n", "cluster.nodes:1"),
        ("controller.cfg", "mode=controller\nwhat is this\n", "controller.cfg:2"),
        ("controller.cfg", "mode=controller\nlocalSite=h:1\n", "controller.cfg:2"),
        ("agent.cfg", "mode=agent\nsites=h:1:a:agent,h:2\n", "agent.cfg:2"),
        ("cluster.cfg", "\nworkerNum=4\n", "cluster.cfg:1"),
        ("controller.cfg", "", "controller.cfg"),
        ("agent.cfg", "localSite=\"h:1:a\"\n", "agent.cfg:1"),
    ] {
        let (_dir, places) = write_config_dir(&[(name, text)]);
        let problems = DdbConfig::load(&places).problems;
        assert_eq!(problems.len(), 1, "{text}");
        let problem = problems[0].to_problem();
        assert_eq!(problem.code, Code::ConfigUnreadable);
        assert!(problem.subject.ends_with(place), "{problems:?}");
    }
}

#[test]
fn a_bad_line_leaves_open_only_what_it_could_have_said() {
    let site = "localSite=10.0.0.1:8920:c1\n";
    for (name, text, unclear) in [
        ("controller.cfg", format!("{site}what is this\n"), false),
        ("controller.cfg", "local Site=10.0.0.1:8920:c1\n".to_owned(), true),
        ("cluster.cfg", "what is this\n".to_owned(), false),
        ("cluster.nodes", format!("{NODES}what is this\n"), true),
    ] {
        let (_dir, places) = write_config_dir(&[(name, &text)]);
        let configured = DdbConfig::load(&places);
        assert_eq!(configured.problems.len(), 1, "{text}");
        assert_eq!(configured.unclear.is_some(), unclear, "{text}");
    }
}

#[test]
fn own_nodes_are_those_with_the_address_of_this_hosts_controller_or_agent() {
    let agent = "mode=agent\nsites=db1:8921:a1:agent,10.0.0.1:8920:c1:controller,10.0.0.2:8920:c2:\
                 controller:voter\n";
    let (_dir, places) = write_config_dir(&[("cluster.nodes", NODES), ("agent.cfg", agent)]);
    let configured = DdbConfig::load(&places);
    assert!(configured.problems.is_empty(), "{:?}", configured.problems);
    assert_eq!(configured.known_controllers.len(), 2);
    let Observed::Known(Some(nodes)) = &configured.nodes else { panic!() };
    let own: Vec<NodeSpec> =
        nodes.nodes.iter().filter(|s| configured.is_local(&nodes.nodes, s)).cloned().collect();
    // `agent.cfg` says `db1`; the alias says which address the cluster uses.
    let aliases: Vec<&str> = own.iter().map(|spec| spec.alias.as_str()).collect();
    assert_eq!(aliases, ["c1", "a1", "n1"]);
    assert_eq!(shared_host_problem(&own), None);
    let problem = shared_host_problem(&nodes.nodes).unwrap();
    assert_eq!((problem.code, problem.subject.as_str()), (Code::SharedHost, "`c1`, `c2`"));
}

#[test]
fn missing_files_are_no_problem_but_known_to_be_missing() {
    let (_dir, places) = write_config_dir(&[]);
    let configured = DdbConfig::load(&places);
    assert_eq!(configured.nodes, Observed::Known(None));
    assert!(configured.problems.is_empty() && configured.controller.is_none());
}

#[test]
fn nodes_are_read_and_their_digest_ignores_order_blanks_and_comments() {
    let nodes = ConfiguredNodes::parse("cluster.nodes", NODES).unwrap();
    assert_eq!(nodes.nodes.len(), 5);
    assert_eq!(nodes.nodes[4].compute_group, "cg1");
    let other = "// two hosts\nLocalSite,mode,computeGroup\n10.0.0.2:8920:c2, controller,\n\
            10.0.0.1:8920:c1,controller // the first\n# data\n10.0.0.2:8922:n2,computenode,cg1\n\
            10.0.0.1:8922:n1,datanode//new disks\r\n\r\n10.0.0.1:8921:a1,agent\n";
    assert_eq!(ConfiguredNodes::parse("x", other).unwrap().digest, nodes.digest);
    let moved = NODES.replace("10.0.0.2:8922", "10.0.0.3:8922");
    assert_ne!(ConfiguredNodes::parse("x", &moved).unwrap().digest, nodes.digest);
    // A controller answers without a header.
    let lines = NODES.lines().skip(1);
    assert_eq!(ConfiguredNodes::from_lines("x", lines).unwrap().digest, nodes.digest);
}

#[test]
fn a_line_that_is_not_understood_leaves_the_others_and_no_digest() {
    let text = DecodedText { text: format!("{NODES}-- old machines --\n"), guessed: false };
    let (read, bad) = ConfiguredNodes::parse_lenient("cluster.nodes", &text);
    assert_eq!((read.nodes.len(), bad.len(), bad[0].line), (5, 1, Some(8)));
    assert!(read.digest.why_unknown().unwrap().contains("cluster.nodes"), "{read:?}");
}

const EXAMPLES: [(&str, &str); 3] = [
    ("controller.cfg", "mode=controller\nlocalSite=localhost:8900:controller8900\n"),
    (
        "agent.cfg",
        "mode=agent\nlocalSite=localhost:8901:agent1\ncontrollerSite=localhost:8900:\
         controller8900\n",
    ),
    ("cluster.nodes", "localSite,mode\nlocalhost:8901:agent1,agent\nlocalhost:8902:d1,datanode\n"),
];

/// The examples, some of them written anew.
fn load(own: &[(&str, &str)]) -> (DdbConfig, Vec<String>) {
    let files: Vec<(&str, &str)> = EXAMPLES
        .iter()
        .map(|(name, text)| {
            (*name, own.iter().find(|(own, _)| own == name).map_or(*text, |(_, text)| *text))
        })
        .collect();
    let (_dir, places) = write_config_dir(&files);
    let configured = DdbConfig::load(&places);
    assert!(configured.problems.is_empty(), "{:?}", configured.problems);
    let names = configured
        .unused
        .iter()
        .map(|path| path.file_name().unwrap_or_default().to_string_lossy().into_owned());
    let names = names.collect();
    (configured, names)
}

#[test]
fn a_host_without_a_controller_has_none() {
    let agent = "mode=agent\nlocalSite=10.0.0.4:8901:agent1\ncontrollerSite=10.0.0.1:8900:c1\n";
    let nodes = "localSite,mode\n10.0.0.1:8900:c1,controller\n10.0.0.4:8901:agent1,agent\n";
    let (configured, unused) = load(&[("agent.cfg", agent), ("cluster.nodes", nodes)]);
    assert_eq!((configured.controller, unused), (None, vec!["controller.cfg".to_owned()]));
    // With a single controller only its own host needs `cluster.nodes`.
    let (configured, unused) = load(&[("agent.cfg", agent)]);
    assert_eq!(unused, ["cluster.nodes", "controller.cfg"]);
    assert_eq!(configured.nodes, Observed::Known(None));
    assert_eq!(configured.known_controllers[0].alias.as_str(), "c1");
}

#[test]
fn a_host_with_a_controller_alone_has_no_agent() {
    let controller = "mode=controller\nlocalSite=10.0.0.1:8900:c1\n";
    // The cluster's `agent1` runs on another host, with the alias of the example.
    let nodes = "localSite,mode\n10.0.0.4:8901:agent1,agent\n10.0.0.4:8902:d1,datanode\n";
    let (configured, unused) = load(&[("controller.cfg", controller), ("cluster.nodes", nodes)]);
    assert_eq!(unused, ["agent.cfg"]);
    assert!(configured.ddb_agent.is_none() && configured.known_controllers.is_empty());
    let Observed::Known(Some(nodes)) = &configured.nodes else { panic!() };
    assert!(!nodes.nodes.iter().any(|spec| configured.is_local(&nodes.nodes, spec)));
}

#[test]
fn on_one_machine_the_examples_are_the_cluster() {
    let (configured, unused) = load(&[]);
    assert!(unused.is_empty(), "{unused:?}");
    assert_eq!(configured.controller.unwrap().alias.as_str(), "controller8900");
    // The machine's own address in one file does not make the others wrong.
    let agent = "mode=agent\nlocalSite=10.0.0.4:8901:agent1\ncontrollerSite=localhost:8900:\
                 controller8900\n";
    let (configured, unused) = load(&[("agent.cfg", agent)]);
    assert!(configured.controller.is_some() && unused.is_empty(), "{unused:?}");
}

#[test]
fn the_role_behind_an_alias_is_no_part_of_it() {
    let site = |text: &str| NodeAddress::parse(text).map(|site| site.alias.to_string());
    assert_eq!(site("10.0.0.1:8901:P1-agent,agent").unwrap(), "P1-agent");
    assert_eq!(site(" 10.0.0.1:8901:P1-agent , Agent ").unwrap(), "P1-agent");
    assert!(site("10.0.0.1:8901:P1-agent,boss").unwrap_err().contains("`P1-agent,boss`"));
}

#[test]
fn a_comment_is_told_from_a_value_that_looks_like_one() {
    for (line, rest) in [
        ("// note", ""),
        ("  # note", ""),
        ("dfsMetaDir=/disk2/meta   // fast disk", "dfsMetaDir=/disk2/meta"),
        ("dfsReplicationFactor=3\t//copies", "dfsReplicationFactor=3"),
        ("dfsReplicationFactor=3//copies", "dfsReplicationFactor=3"),
        ("workerNum=4 # cores", "workerNum=4"),
        ("localSite=10.0.0.1:8900:ctl//this machine", "localSite=10.0.0.1:8900:ctl"),
        ("10.0.0.1:8901:a1,agent // old", "10.0.0.1:8901:a1,agent"),
        ("volumes=/disk1//data,/disk2#1", "volumes=/disk1//data,/disk2#1"),
        (
            "coldVolumes=file://hdd/<ALIAS>,s3://b/x // cold",
            "coldVolumes=file://hdd/<ALIAS>,s3://b/x",
        ),
        (
            "webLoginRedirect=http://10.0.0.1:8900/#/login",
            "webLoginRedirect=http://10.0.0.1:8900/#/login",
        ),
        ("", ""),
    ] {
        assert_eq!(strip_comment(line), rest, "{line}");
    }
}

#[test]
fn a_long_line_is_quoted_in_part() {
    assert_eq!(quote_unless_secret("控制"), "`控制`");
    assert!(!quote_unless_secret("s3SecretAccessKey abc").contains("abc"));
    assert_eq!(quote_unless_secret(&"控".repeat(100)), format!("`{}…`", "控".repeat(80)));
}

#[test]
fn keys_keep_their_order_and_their_fronts() {
    let text = "volumes=/plain/<ALIAS>\n%43.volumes=/pattern/<ALIAS>\nworkerNum=4\nworkerNum=8\n";
    let cfg = Properties::parse("cluster.cfg", text).unwrap();
    assert_eq!(cfg.get_with_line("workerNum"), Some((4, "8")));
    assert_eq!(cfg.get_all("volumes").count(), 2);
    assert_eq!(cfg.pairs()[1].0, "%43.volumes");
}

#[test]
fn a_bad_line_is_named_and_the_others_count() {
    let text = "mode=controller\nwhat is this\ndfsReplicationFactor=3 // copies\n";
    let (cfg, bad) = Properties::parse_lenient(
        "controller.cfg",
        &DecodedText { text: text.to_owned(), guessed: false },
    );
    assert_eq!(cfg.get("dfsReplicationFactor"), Some("3"));
    let told: Vec<String> = bad.iter().map(ToString::to_string).collect();
    assert_eq!(told, ["`controller.cfg` line 2: `what is this` is not `key=value`"]);
    assert!(Properties::parse("controller.cfg", text).is_err());
}

#[test]
fn a_value_whose_letters_are_guessed_is_not_used() {
    // A directory `控制` in GBK: its name on the disk has other bytes than the same word in UTF-8.
    let text = grayfin_proto::wire::documents::decode(
        b"# \xbf\xd8\xd6\xc6\ndfsMetaDir=/\xbf\xd8\xd6\xc6\nworkerNum=4\n",
    );
    let (cfg, bad) = Properties::parse_lenient("controller.cfg", &text);
    assert_eq!(cfg.pairs(), [("workerNum".to_owned(), "4".to_owned())]);
    assert_eq!((bad.len(), bad[0].line), (1, Some(2)));
    assert!(bad[0].why.contains("save the file as UTF-8"), "{}", bad[0].why);
}

#[test]
fn wildcards_match_as_documented() {
    for (pattern, text, fits) in [
        ("%", "node43", true),
        ("node%", "node43", true),
        ("%43", "node43", true),
        ("n%d%4?", "node43", true),
        ("node4?", "node43", true),
        ("node4?", "node4", false),
        ("node%5", "node43", false),
        ("Node%", "node43", false),
        ("%%", "", true),
        ("?", "", false),
    ] {
        assert_eq!(matches_wildcard(pattern, text), fits, "{pattern} {text}");
    }
}

#[test]
fn the_most_exact_line_wins_and_the_macro_is_replaced() {
    let lines = [
        ("volumes", "/a/<ALIAS>,/b/<ALIAS>"),
        ("node%.volumes", "/w/<ALIAS>"),
        ("node43.chunkMetaDir", "/m"),
        ("chunkMetaDir", "/late"),
        ("other.redoLogDir", "/x"),
        ("redoLogDir", "/r1"),
        ("redoLogDir", "/r2"),
    ]
    .map(|(key, value)| (key.to_owned(), value.to_owned()));
    let of = |alias| effective_settings(&lines, alias);
    assert_eq!(of("node43")["volumes"], "/w/node43");
    assert_eq!(of("data1")["volumes"], "/a/data1,/b/data1");
    assert_eq!(of("node43")["chunkMetaDir"], "/m");
    assert_eq!(of("node44")["chunkMetaDir"], "/late");
    assert_eq!(of("node43")["redoLogDir"], "/r2");
    assert_eq!(of("other")["redoLogDir"], "/x");
}

const TWO_HOSTS: &str = "localSite,mode\n10.0.0.1:8900:c1,controller\n10.0.0.1:8901:a1,agent\n\
        10.0.0.1:8902:n1,datanode\n10.0.0.4:8900:c4,controller\n10.0.0.4:8901:a4,agent\n\
        10.0.0.4:8902:n4,datanode\n";
const OLD: &str = "10.0.0.1";
const OWN: &str = "10.0.0.4";

/// On the host `10.0.0.4`, with the addresses that its files give: which nodes are its own, and
/// which file was copied.
fn own(
    controller: &str,
    agent: &str,
    seen: &[NodeRole],
    is_here: &dyn Fn(&str) -> Option<bool>,
) -> (Vec<String>, Option<String>) {
    let site = |address: &str, port, kind| {
        let number = address.rsplit_once('.').unwrap().1;
        format!("{address}:{port}:{kind}{number}")
    };
    let controller = format!("mode=controller\nlocalSite={}\n", site(controller, 8900, "c"));
    let agent = format!("mode=agent\nlocalSite={}\n", site(agent, 8901, "a"));
    let files =
        [("cluster.nodes", TWO_HOSTS), ("controller.cfg", &*controller), ("agent.cfg", &*agent)];
    let (_dir, places) = write_config_dir(&files);
    let mut configured = DdbConfig::load(&places);
    let seen = seen.iter().map(|role| (*role, None)).collect();
    configured.reconcile_with_processes(&places, &seen, is_here);
    let all = configured.all_nodes();
    let own: Vec<&NodeSpec> = all.iter().filter(|it| configured.is_local(&all, it)).collect();
    let name = configured.copied.map(|it| {
        assert_eq!(it.address, OLD);
        it.file.file_name().unwrap().to_string_lossy().into_owned()
    });
    (own.iter().map(|it| it.alias.to_string()).collect(), name)
}

fn known(address: &str) -> Option<bool> {
    Some(address == OWN)
}

#[test]
fn a_file_that_was_copied_with_its_folder_claims_nothing() {
    let here = ["c4", "a4", "n4"].map(str::to_owned).to_vec();
    let only = |name: &str| (here.clone(), Some(name.to_owned()));
    for seen in [&[][..], &[NodeRole::DdbAgent]] {
        assert_eq!(own(OLD, OWN, seen, &known), only("controller.cfg"), "{seen:?}");
    }
    assert_eq!(own(OWN, OLD, &[NodeRole::Controller], &known), only("agent.cfg"));
    // What runs says enough where the machine is known to others by an address that it does not
    // have itself.
    let translated = |_: &str| Some(false);
    assert_eq!(own(OLD, OWN, &[NodeRole::DdbAgent], &translated), only("controller.cfg"));
}

#[test]
fn nodes_that_may_belong_to_this_host_are_still_claimed() {
    let all = ["c1", "a1", "n1", "c4", "a4", "n4"].map(str::to_owned).to_vec();
    let both = [NodeRole::Controller, NodeRole::DdbAgent];
    for (seen, is_here) in [
        (&both[..], &known as &dyn Fn(&str) -> Option<bool>),
        (&[NodeRole::DdbAgent], &|_| Some(true)),
        (&[NodeRole::DdbAgent], &|_| None),
        (&[], &|_| Some(false)),
    ] {
        assert_eq!(own(OLD, OWN, seen, is_here), (all.clone(), None), "{seen:?}");
    }
}

#[test]
fn a_process_that_was_given_another_site_than_its_file_is_believed() {
    let agent = "mode=agent\nlocalSite=10.0.0.1:8901:a1\n";
    let (_dir, places) = write_config_dir(&[("cluster.nodes", TWO_HOSTS), ("agent.cfg", agent)]);
    let mut configured = DdbConfig::load(&places);
    let site = NodeAddress::parse("10.0.0.4:8901:a4").unwrap();
    let seen = [(NodeRole::DdbAgent, Some(site))].into();
    configured.reconcile_with_processes(&places, &seen, &known);
    let all = configured.all_nodes();
    let n1 = all.iter().find(|node| node.alias.as_str() == "n1").unwrap();
    assert!(!configured.is_local(&all, n1) && configured.copied.is_none());
}

#[test]
fn an_address_of_this_machine_can_be_bound_and_no_other() {
    assert_eq!(is_local_address("127.0.0.1"), Some(true));
    // For documentation: no machine has it. Some machines may bind every address.
    assert_ne!(is_local_address("192.0.2.1"), None);
}

#[test]
fn a_typo_that_would_silently_drop_a_node_is_reported() {
    for (name, text, place, cause) in [
        (
            "agent.cfg",
            "mode=agent\nsites=h:1:a:agent，h:2:c:controller\n",
            "agent.cfg:2",
            "`，` is not `,`",
        ),
        (
            "agent.cfg",
            "mode=agent\nsites=h:1:a:agent h:2:c:controller\n",
            "agent.cfg:2",
            "several sites",
        ),
        (
            "cluster.nodes",
            "localSite,mode\nh:1:a,datanode,h:2:b,datanode\n",
            "cluster.nodes:2",
            "line break",
        ),
        (
            "cluster.nodes",
            "localSite,modeh:1:a,agent\nh:2:b,datanode\n",
            "cluster.nodes:1",
            "line break",
        ),
        ("cluster.nodes", "localSite,mode\nh：1:a,agent\n", "cluster.nodes:2", "`：` is not `:`"),
    ] {
        let (_dir, places) = write_config_dir(&[(name, text)]);
        let problems: Vec<_> =
            DdbConfig::load(&places).problems.iter().map(BadLine::to_problem).collect();
        let is_it = |it: &Problem| it.subject.ends_with(place) && it.detail.contains(cause);
        assert!(matches!(&problems[..], [only] if is_it(only)), "{text}: {problems:?}");
    }
}

#[test]
fn a_file_that_notepad_renamed_is_named_where_a_controller_needs_it() {
    let sites = "sites=h1:1:a:agent,h1:2:c1:controller,h2:2:c2:controller,h3:2:c3:controller\n";
    let files = [
        ("cluster.nodes.txt", NODES),
        ("agent.cfg", sites),
        ("controller.cfg", "localSite=h1:2:c1\n"),
    ];
    let (_dir, places) = write_config_dir(&files);
    let read = DdbConfig::load(&places);
    assert!(
        matches!(&read.problems[..], [only] if only.why.contains("cluster.nodes.txt")),
        "{read:?}"
    );
    assert_eq!(single_controller_warning(&read.all_nodes()), None);
    let (_dir, places) = write_config_dir(&files[..2]);
    assert_eq!(DdbConfig::load(&places).problems, []);
}
