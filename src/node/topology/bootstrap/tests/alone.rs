//! Nodes whose only seed is the node itself, and nodes that must not bootstrap a second cluster.

use a3_ports::Header;
use a3_types::{FeatureLevel, Hlc, InstanceId};

use super::*;

#[tokio::test(start_paused = true)]
async fn node_that_is_its_only_seed_bootstraps_a_cluster_of_one() {
    let world = World::new(1, 1);
    assert_eq!(world.seeds, [address_of(1)]);
    wait_for_one_cluster(&[&world.start(&new_disk(1, 1))]).await;
}

#[tokio::test(start_paused = true)]
async fn join_bootstraps_no_cluster() {
    let world = World { mode: JoinMode::New, ..World::new(1, 1) };
    let instance = world.start(&new_disk(1, 1));
    sleep(Duration::from_secs(60)).await;
    assert_eq!(instance.cluster(), None);
}

/// A DNS name may resolve to this node now, and to another one later.
#[test]
fn only_fixed_addresses_prove_that_a_node_is_alone() {
    let disk = new_disk(1, 1);
    let Identity { node, instance, .. } = disk.lock().identity.clone();
    let me = Announcement {
        node,
        instance,
        zone: None,
        weight: 1,
        mesh_address: address_of(1),
        http_address: String::new(),
        cluster_size: 1,
        rf: 2,
        features: FeatureLevel::SUPPORTED,
    };

    let mut machine = BootstrapMachine::new(me.clone());
    let seeds = |seeds: &[&str]| seeds.iter().map(|seed| (*seed).to_owned()).collect::<Vec<_>>();
    let loopback = seeds(&["127.0.0.1:50050", "localhost:50050"]);
    assert!(machine.solo_bootstrap_delay(&loopback).is_none(), "another node may be there");

    for address in ["127.0.0.1:50050", "localhost:50050", "a3.example:50050"] {
        machine.on_reply(address, vec![me.clone()], Duration::ZERO).unwrap();
    }
    let after = |machine: &BootstrapMachine, seeds: &[String]| {
        Some(machine.solo_bootstrap_delay(seeds)?.as_secs())
    };
    assert_eq!([after(&machine, &loopback), after(&machine, &[address_of(1)])], [Some(8); 2]);

    let name = seeds(&["a3.example:50050"]);
    assert_eq!(
        [after(&machine, &name), after(&machine, &[address_of(1), address_of(2)])],
        [None; 2]
    );
    let named = BootstrapMachine::new(Announcement { mesh_address: name[0].clone(), ..me.clone() });
    assert_eq!(after(&named, &name), Some(45), "members may have its last address in a cache");

    let of_three = BootstrapMachine::new(Announcement { cluster_size: 3, ..me });
    assert_eq!(after(&of_three, &[address_of(1)]), None);
}

/// Simulates gossip from the member at `address`, every five seconds for a minute.
async fn call_for_a_minute(instance: &RunningNode, cluster: ClusterId, address: &str) {
    let from = Header {
        cluster: Some(cluster),
        node: NodeNum(9),
        instance: InstanceId(uuid::Uuid::nil()),
        hlc: Hlc(0),
        wall_ms: 0,
        mark: None,
        known_mark: None,
    };

    for _ in 0..12 {
        sleep(Duration::from_secs(5)).await;
        instance.bootstrap.on_gossip(&from, address);
    }
}

#[tokio::test(start_paused = true)]
async fn own_seed_that_lost_its_disk_rejoins_when_a_member_contacts_it() {
    let world = World::new(1, 2);
    let [one, two] = [1, 2].map(|node| world.start(&new_disk(node, node.into())));
    let cluster = wait_for_one_cluster(&[&one, &two]).await;
    two.crash();

    let world = World { size: 1, seeds: vec![address_of(2)], ..world };
    let wiped = world.start(&new_disk(2, 7));
    call_for_a_minute(&wiped, cluster, &address_of(1)).await;

    assert_eq!(wiped.cluster(), None);
    assert!(wiped.bootstrap.wait_reason().contains("the place of another instance"));
}

#[tokio::test(start_paused = true)]
async fn node_neither_joins_nor_bootstraps_when_contacted_by_a_foreign_cluster() {
    let world = World::new(1, 2);
    let [one, two] = [1, 2].map(|node| world.start(&new_disk(node, node.into())));
    let foreign = wait_for_one_cluster(&[&one, &two]).await;

    let world = World { size: 1, seeds: vec![address_of(3)], ..world };
    let new = world.start(&new_disk(3, 3));
    call_for_a_minute(&new, foreign, &address_of(1)).await;
    assert!(new.bootstrap.wait_reason().starts_with("will not bootstrap a cluster, because"));

    sleep(Duration::from_secs(60)).await;
    assert_eq!(new.cluster(), None);
}

#[tokio::test(start_paused = true)]
async fn former_member_that_is_its_own_seed_asks_the_members_that_it_knew() {
    let disk = new_disk(3, 3);
    disk.lock().identity.known_addresses = vec![address_of(1)];
    let world = World { seeds: vec![address_of(3)], ..World::new(1, 1) };
    let former = world.start(&disk);
    sleep(Duration::from_secs(60)).await;

    let world = World { size: 2, seeds: vec![address_of(1), address_of(2)], ..world };
    let [one, two] = [1, 2].map(|node| world.start(&new_disk(node, node.into())));
    let status = format!("is trying to join cluster {}", wait_for_one_cluster(&[&one, &two]).await);
    wait_until(&status, || former.bootstrap.wait_reason().contains(&status)).await;
}

#[tokio::test(start_paused = true)]
async fn empty_nodes_bootstrap_nothing_while_a_seed_looks_for_its_cluster() {
    let world =
        World { seeds: vec![address_of(1), address_of(2), address_of(3)], ..World::new(1, 2) };
    let member = new_disk(3, 3);
    let identity = member.lock().identity.clone();
    let cluster = Some(ClusterId(uuid::Uuid::from_u128(5)));
    member.lock().identity = Identity { cluster, rebuilding: true, ..identity };
    let _member = world.start(&member);

    let nodes = [1, 2].map(|node| world.start(&new_disk(node, node.into())));
    sleep(Duration::from_secs(60)).await;
    assert!(nodes.iter().all(|instance| instance.cluster().is_none()));
}

#[tokio::test(start_paused = true)]
async fn later_nodes_neither_bootstrap_nor_disturb_the_first_ones() {
    let seeds = (1..=4).map(address_of).collect();
    let later = World { seeds, mode: JoinMode::JoinOnly, ..World::new(1, 2) };
    let nodes = [3, 4].map(|node| later.start(&new_disk(node, node.into())));
    sleep(Duration::from_secs(20)).await;

    let first = World { mode: JoinMode::Any, ..later };
    let [one, two] = [1, 2].map(|node| first.start(&new_disk(node, node.into())));
    let cluster = wait_for_one_cluster(&[&one, &two]).await;

    let is_joining = |instance: &RunningNode| {
        instance.bootstrap.wait_reason().contains(&format!("join cluster {cluster}"))
    };
    wait_until("the later nodes ask to join", || nodes.iter().all(is_joining)).await;
}
