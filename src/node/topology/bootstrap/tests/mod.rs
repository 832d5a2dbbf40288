//! Failures during the first start, in virtual time over a simulated network.

mod alone;
mod world;

use a3_ports::Entropy;
use a3_types::{Epoch, Identity, NodeNum};

use super::*;
use crate::testing::fakes::{Disk, new_disk};
use crate::testing::world::SeededEntropy;
use world::{FOUNDED_MS, RunningNode, World, address_of, disks, wait_for_one_cluster, wait_until};

#[tokio::test(start_paused = true)]
async fn three_concurrent_nodes_bootstrap_one_cluster() {
    for seed in 0..20 {
        let world = World::new(seed, 3);
        *world.network.loss_per_mille.lock() = 200;
        *world.network.duplicates_per_mille.lock() = 200;
        let disks = disks(1..=3);

        let nodes: Vec<RunningNode> = disks.iter().map(|d| world.start(d)).collect();
        let cluster = wait_for_one_cluster(&nodes.iter().collect::<Vec<_>>()).await;

        assert_eq!(u64::from(cluster.created_at_s()), FOUNDED_MS / 1000);
        for (instance, disk) in nodes.into_iter().zip(&disks) {
            instance.run.await.unwrap().unwrap();
            let identity = disk.lock().identity.clone();
            assert_eq!(identity.cluster, Some(cluster));
            assert_eq!(identity.known_addresses.len(), 2);
            let topology = disk.lock().topology.clone().unwrap();
            assert_eq!(topology.members.iter().map(|m| m.writer.0).collect::<Vec<_>>(), [1, 2, 3]);
            assert_eq!(topology.next_writer.0, 4);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn node_waits_for_late_seeds_and_lists_them() {
    let world = World { seeds: vec![address_of(1)], ..World::new(7, 3) };
    let disks = disks(1..=3);
    let late: Vec<RunningNode> = disks[1..].iter().map(|d| world.start(d)).collect();
    sleep(Duration::from_secs(20)).await;
    assert!(late.iter().all(|n| n.cluster().is_none()));
    let text = late[0].bootstrap.wait_reason();
    assert_eq!(text, "is waiting for 2 more of 3 nodes, found n2; 10.0.0.1:50050 unreachable");

    let seed = world.start(&disks[0]);
    wait_for_one_cluster(&[&seed, &late[0], &late[1]]).await;
    assert_eq!(seed.bootstrap.wait_reason(), "");
}

#[tokio::test(start_paused = true)]
async fn node_without_seeds_bootstraps_only_with_cluster_size_one() {
    let world = World { seeds: Vec::new(), ..World::new(1, 1) };
    let disk = new_disk(1, 1);
    let instance = world.start(&disk);
    let cluster = wait_for_one_cluster(&[&instance]).await;
    assert_eq!(u64::from(cluster.created_at_s()), FOUNDED_MS / 1000);

    instance.crash();
    assert_eq!(
        wait_for_one_cluster(&[&world.start(&disk)]).await,
        cluster,
        "a restart bootstraps no new cluster"
    );

    let world = World { seeds: Vec::new(), ..World::new(1, 3) };
    let error = world.start(&new_disk(1, 1)).startup_error().await;
    assert_eq!(error, BootstrapConflict::Alone { cluster_size: 3 }.into());
}

#[tokio::test(start_paused = true)]
async fn node_with_seeds_never_bootstraps_alone() {
    let world = World { seeds: vec![address_of(1), "alias:50050".into()], ..World::new(1, 1) };
    let instance = world.start(&new_disk(1, 1));
    sleep(Duration::from_secs(60)).await;
    assert!(instance.cluster().is_none());
    assert!(
        instance.bootstrap.wait_reason().starts_with("is waiting for a seed that already belongs"),
        "{}",
        instance.bootstrap.wait_reason()
    );
}

/// The proposer crashes after all have accepted: once before it commits, and once after the commit,
/// of which no other node learned.
#[tokio::test(start_paused = true)]
async fn bootstrap_resumes_when_proposer_crashes_around_commit() {
    for committed in [false, true] {
        let world = World::new(3, 3);
        let disks = disks(1..=3);
        if committed {
            world.network.cut_requests(|_, _, r| matches!(r, PeerRequest::Founded { .. }));
            world.network.cut_replies(|_, to, r| {
                to == address_of(1) && matches!(r, PeerRequest::Announce(_))
            });
        } else {
            world.network.cut_replies(|_, _, r| matches!(r, PeerRequest::Found { .. }));
        }

        let mut nodes: Vec<RunningNode> = disks.iter().map(|d| world.start(d)).collect();
        // A commit deletes the proposal.
        let has_accepted = |disk: &Arc<Disk>| {
            let state = disk.lock();
            state.proposal.is_some() || state.topology.is_some()
        };
        wait_until("all accept", || disks.iter().all(has_accepted)).await;
        if committed {
            wait_until("the proposer commits", || disks[0].lock().topology.is_some()).await;
        }

        let proposed = disks[1].lock().proposal.clone().unwrap().cluster_id;
        nodes.remove(0).crash();
        sleep(Duration::from_secs(10)).await;
        assert!(nodes.iter().all(|n| n.cluster().is_none()), "only the proposer may commit");
        let status = nodes[0].bootstrap.wait_reason();
        let expected = "is waiting for n1 to finish bootstrapping the cluster with n1, n2, n3";
        assert!(status.contains(expected), "{status}");

        // A node that accepted is restarted, too.
        nodes.remove(0).crash();
        world.network.cut_requests(|_, _, _| false);
        world.network.cut_replies(|_, _, _| false);
        let first = world.start(&disks[0]);
        let second = world.start(&disks[1]);
        assert_eq!(wait_for_one_cluster(&[&first, &second, &nodes[0]]).await, proposed);
    }
}

#[tokio::test(start_paused = true)]
async fn random_crashes_leave_one_cluster() {
    for seed in 0..30 {
        let world = World::new(seed, 3);
        *world.network.loss_per_mille.lock() = 100;
        let entropy = SeededEntropy::new(seed);
        let disks = disks(1..=3);
        let mut nodes: Vec<Option<RunningNode>> =
            disks.iter().map(|d| Some(world.start(d))).collect();

        for _ in 0..12 {
            sleep(Duration::from_millis(entropy.below(300))).await;
            let index = entropy.below(3) as usize;
            match nodes[index].take() {
                Some(instance) => drop(instance.crash()),
                None => nodes[index] = Some(world.start(&disks[index])),
            }
        }

        for (instance, disk) in nodes.iter_mut().zip(&disks) {
            instance.get_or_insert_with(|| world.start(disk));
        }
        wait_for_one_cluster(&nodes.iter().flatten().collect::<Vec<_>>()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn node_stops_when_another_live_instance_has_its_number() {
    let world = World { seeds: vec![address_of(1)], ..World::new(5, 3) };
    let one = world.start(&new_disk(1, 1));
    let two = world.start(&new_disk(2, 2));
    sleep(Duration::from_secs(3)).await;

    let other = world.start_at(&new_disk(2, 22), "10.0.0.22:50050");
    // The node that meets the other one first stops. Without it, the other one may continue.
    wait_until("one of them stops", || two.run.is_finished() || other.run.is_finished()).await;
    let (stopped, survivor, mine) =
        if two.run.is_finished() { (two, other, 2) } else { (other, two, 22) };
    let error = stopped.startup_error().await;

    let BootstrapError::Stop(BootstrapConflict::SameNumber { node, mine: m, .. }) = &error else {
        panic!("{error}")
    };
    assert_eq!((*node, m.0.as_u128()), (NodeNum(2), mine));
    let text = error.to_string();
    assert!(text.contains("10.0.0.2:50050"), "{text}");
    assert!(text.contains("10.0.0.22:50050"), "{text}");
    assert!(one.cluster().is_none());
    assert!(
        one.bootstrap.wait_reason().contains("two nodes started as n2"),
        "{}",
        one.bootstrap.wait_reason()
    );

    // A wiped node is a new instance again, but this time the old one is not alive.
    survivor.crash();
    let two = world.start(&new_disk(2, 222));
    let three = world.start(&new_disk(3, 3));
    wait_for_one_cluster(&[&one, &two, &three]).await;
}

#[tokio::test(start_paused = true)]
async fn node_stops_when_cluster_settings_differ() {
    let world = World::new(5, 3);
    let _one = world.start(&new_disk(1, 1));
    let error = World { size: 4, network: world.network.clone(), ..World::new(0, 3) }
        .start(&new_disk(2, 2))
        .startup_error();
    let text = error.await.to_string();
    assert!(
        text.starts_with("CLUSTER_SIZE differs: 4 here and 3 at n1 (10.0.0.1:50050)"),
        "{text}"
    );

    let world = World::new(5, 3);
    let _one = world.start(&new_disk(1, 1));
    let error = World { rf: 3, network: world.network.clone(), ..World::new(0, 3) }
        .start(&new_disk(2, 2))
        .startup_error();
    let text = error.await.to_string();
    assert!(text.starts_with("REPLICATION_FACTOR differs: 3 here and 2 at n1"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn nodes_do_not_bootstrap_when_they_exceed_cluster_size() {
    let world = World { seeds: (1..=4).map(address_of).collect(), ..World::new(9, 3) };
    // All four start at the same instant, so no three of them find each other alone.
    let nodes: Vec<RunningNode> = disks(1..=4).iter().map(|d| world.start(d)).collect();
    sleep(Duration::from_secs(30)).await;
    assert!(nodes.iter().all(|n| n.cluster().is_none()));
    let text = nodes[0].bootstrap.wait_reason();
    assert!(text.contains("CLUSTER_SIZE is 3, but found n1, n2, n3, n4"), "{text}");
}

/// Invents a predecessor of the topology on `of`, in which the owner of `disk` was still a member.
fn earlier_topology_with(of: &Disk, disk: &Disk) -> Arc<Topology> {
    let mut topology = of.lock().topology.as_deref().cloned().unwrap();
    let Identity { node, instance, .. } = disk.lock().identity.clone();
    let mut member = topology.members[0].clone();
    member.node = node;
    member.instance = instance;
    member.writer = topology.next_writer;
    topology.next_writer.0 += 1;
    topology.members.push(member);
    topology.epoch.0 -= 1;
    Arc::new(topology)
}

#[tokio::test(start_paused = true)]
async fn running_cluster_rejects_instances_that_are_not_members() {
    let world = World::new(11, 3);
    let disks = disks(1..=3);
    let mut nodes: Vec<RunningNode> = disks.iter().map(|d| world.start(d)).collect();
    let cluster = wait_for_one_cluster(&nodes.iter().collect::<Vec<_>>()).await;
    nodes.remove(0).crash();

    // The directory of n1 is wiped. The members list another instance under its number.
    let error = world.start(&new_disk(1, 100)).startup_error().await;
    assert!(
        matches!(
            &error,
            BootstrapError::Stop(BootstrapConflict::Replaced { node: NodeNum(1), .. })
        ),
        "{error}"
    );

    // A fourth node asks to join.
    let fourth = world.start(&new_disk(4, 4));
    sleep(Duration::from_secs(30)).await;
    let status = fourth.bootstrap.wait_reason();
    assert!(status.starts_with("is trying to join cluster"), "{status}");
    assert!(fourth.routing.ring().is_none());
    fourth.crash();

    // A former member was removed.
    let removed = new_disk(5, 5);
    removed.lock().identity.cluster = Some(cluster);
    removed.lock().topology = Some(earlier_topology_with(&disks[1], &removed));
    let error = world.start(&removed).startup_error().await;
    let BootstrapError::Stop(BootstrapConflict::Removed { node, epoch, .. }) = &error else {
        panic!("{error}")
    };
    assert_eq!((*node, *epoch), (NodeNum(5), Epoch(1)));
    let text = error.to_string();
    assert!(text.contains("is not a member"), "{text}");
    assert!(text.contains("In epoch 1 "), "{text}");
    assert!(text.contains("move its data directory aside"), "{text}");

    // The result is the same once its disk has the topology that removed it.
    let restarted = world.start(&removed);
    let routing = Arc::clone(&restarted.routing);
    assert_eq!(restarted.startup_error().await.to_string(), text);
    assert!(routing.ring().is_none(), "a removed node never gets a ring");
    removed.lock().topology = disks[1].lock().topology.clone();
    assert_eq!(world.start(&removed).startup_error().await.to_string(), text);

    // It is also the same if its database was damaged: it must not join as a new member.
    removed.lock().topology = None;
    removed.lock().identity.rebuilding = true;
    assert_eq!(world.start(&removed).startup_error().await.to_string(), text);
    assert_eq!(nodes[0].routing.epoch(), Epoch(1), "the topology of the cluster is unchanged");

    // A node of another cluster stops.
    let foreign = new_disk(1, 1);
    foreign.lock().identity.cluster = Some(ClusterId(uuid::Uuid::from_u128(99)));
    foreign.lock().topology = disks[1].lock().topology.clone();
    let error = world.start(&foreign).startup_error().await;
    assert!(matches!(&error, BootstrapError::Stop(BootstrapConflict::Foreign { .. })), "{error}");

    // So does one with a topology of its own, which would otherwise serve in isolation.
    let mut own = disks[1].lock().topology.as_deref().cloned().unwrap();
    own.cluster_id = ClusterId(uuid::Uuid::from_u128(99));
    for member in &mut own.members {
        member.instance.0 = uuid::Uuid::from_u128(member.node.0.into());
    }
    foreign.lock().topology = Some(Arc::new(own));
    let error = world.start(&foreign).startup_error().await.to_string();
    assert!(error.contains(&cluster.to_string()), "{error}");
    assert!(error.contains("-000000000063"), "{error}");

    // The database of n1 was set aside: n1 must not answer for records that it lost.
    disks[0].lock().topology = None;
    let error = world.start(&disks[0]).startup_error().await;
    assert!(
        matches!(&error, BootstrapError::Stop(BootstrapConflict::DatabaseLost { .. })),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn node_of_a_cluster_never_bootstraps_another() {
    let world = World::new(12, 2);
    let disk = new_disk(1, 1);
    disk.lock().identity.cluster = Some(ClusterId(uuid::Uuid::from_u128(7)));
    let error = world.start(&disk).startup_error().await;
    assert!(
        matches!(&error, BootstrapError::Stop(BootstrapConflict::DatabaseLost { .. })),
        "{error}"
    );
    assert!(disk.lock().topology.is_none());
}

#[tokio::test(start_paused = true)]
async fn promise_prevents_bootstrap_by_another_proposer() {
    let world = World::new(13, 3);
    world.network.cut_replies(|_, _, r| matches!(r, PeerRequest::Found { .. }));
    let disks = disks(1..=3);
    let mut nodes: Vec<RunningNode> = disks.iter().map(|d| world.start(d)).collect();
    wait_until("all accept", || disks.iter().all(|d| d.lock().proposal.is_some())).await;

    // The proposer is wiped. It may have committed, so the others keep their promise and report it.
    nodes.remove(0).crash();
    world.network.cut_replies(|_, _, _| false);
    let wiped = world.start(&new_disk(1, 100));
    sleep(Duration::from_secs(30)).await;
    assert!(wiped.cluster().is_none());
    assert!(nodes.iter().all(|n| n.cluster().is_none()));
    assert!(
        wiped.bootstrap.wait_reason().contains("has already accepted a proposal from n1"),
        "{}",
        wiped.bootstrap.wait_reason()
    );

    // None of them bootstraps a cluster alone, either.
    let alone = World { seeds: Vec::new(), ..World::new(0, 1) };
    let error = alone.start(&disks[1]).startup_error().await;
    assert!(matches!(&error, BootstrapError::Stop(BootstrapConflict::Promised { .. })), "{error}");
}

#[tokio::test(start_paused = true)]
async fn join_needs_a_free_number_and_replace_a_taken_one() {
    let mut world = World::new(15, 3);
    let disks = disks(1..=3);
    let mut nodes: Vec<RunningNode> = disks.iter().map(|d| world.start(d)).collect();
    wait_for_one_cluster(&nodes.iter().collect::<Vec<_>>()).await;
    nodes.pop().unwrap().crash();

    world.mode = JoinMode::New;
    let error = world.start(&new_disk(3, 33)).startup_error().await;
    assert!(
        matches!(
            &error,
            BootstrapError::Stop(BootstrapConflict::NumberTaken { node: NodeNum(3), .. })
        ),
        "{error}"
    );
    assert!(error.to_string().ends_with("a3 replace n3"), "{error}");

    let fourth = world.start(&new_disk(4, 4));
    wait_until("n4 asks to join", || {
        fourth.bootstrap.wait_reason().starts_with("is trying to join cluster")
    })
    .await;
    fourth.crash();

    world.mode = JoinMode::Replace;
    world.network.cut_requests(|_, _, r| matches!(r, PeerRequest::Replace { .. }));
    let third = world.start(&new_disk(3, 33));
    let status = || third.bootstrap.wait_reason();
    wait_until("it is waiting to replace n3", || {
        status().starts_with("waits for the place of another instance of n3")
    })
    .await;
    assert!(status().contains("fetch its slots"), "{}", status());
    assert!(status().ends_with("timed out"), "{}", status());

    // Members that are not ready reject the request, which is temporary.
    world.network.cut_requests(|_, _, _| false);
    wait_until("it is refused, and waits", || status().contains("expected a bootstrap request"))
        .await;
    third.crash();

    let error = world.start(&new_disk(5, 5)).startup_error().await;
    assert!(
        matches!(
            &error,
            BootstrapError::Stop(BootstrapConflict::NumberFree { node: NodeNum(5), .. })
        ),
        "{error}"
    );
    assert!(error.to_string().ends_with("a3 join --node-num 5"), "{error}");
}

/// The members added the instance, but it crashed before it learned of it. It lacks the data of the
/// old instance.
#[tokio::test(start_paused = true)]
async fn new_instance_is_rebuilt_when_topology_already_lists_it() {
    let world = World::new(16, 3);
    let disks = disks(1..=3);
    let founders: Vec<RunningNode> = disks.iter().map(|d| world.start(d)).collect();
    wait_for_one_cluster(&founders.iter().collect::<Vec<_>>()).await;
    assert!(
        founders.iter().all(|instance| !instance.routing.is_rebuilding()),
        "bootstrapping nodes have no slots to transfer"
    );

    for founder in founders {
        founder.crash();
    }
    let newcomer = new_disk(3, 33);
    for disk in &disks[..2] {
        let mut state = disk.lock();
        let topology = Arc::make_mut(state.topology.as_mut().unwrap());
        topology.epoch.0 += 1;
        let listed = topology.members.iter_mut().find(|m| m.node == NodeNum(3)).unwrap();
        listed.instance = newcomer.lock().identity.instance;
    }

    let [first, second] = [&disks[0], &disks[1]].map(|disk| world.start(disk));
    let third = world.start(&newcomer);
    wait_for_one_cluster(&[&first, &second, &third]).await;
    assert!(third.routing.is_rebuilding());
    assert!(newcomer.lock().identity.rebuilding);
    assert!(!first.routing.is_rebuilding());
}

/// The member's own topology does not list it, but the others have a newer one that does.
#[tokio::test(start_paused = true)]
async fn removed_member_rejoins_when_newer_topology_lists_it() {
    let world = World::new(17, 3);
    let disks = disks(1..=3);
    let founders: Vec<RunningNode> = disks.iter().map(|d| world.start(d)).collect();
    wait_for_one_cluster(&founders.iter().collect::<Vec<_>>()).await;
    for founder in founders {
        founder.crash();
    }

    let change = |disk: &Disk, change: &dyn Fn(&mut Topology)| {
        change(Arc::make_mut(disk.lock().topology.as_mut().unwrap()));
    };
    change(&disks[2], &|topology| {
        topology.epoch.0 += 1;
        topology.members.retain(|m| m.node != NodeNum(3));
    });
    let error = world.start(&disks[2]).startup_error().await;
    assert!(
        matches!(&error, BootstrapError::Stop(BootstrapConflict::Removed { epoch: Epoch(2), .. })),
        "{error}"
    );

    for disk in &disks[..2] {
        change(disk, &|topology| topology.epoch.0 += 2);
    }
    let [first, second] = [&disks[0], &disks[1]].map(|disk| world.start(disk));
    wait_for_one_cluster(&[&first, &second]).await;
    let third = world.start(&disks[2]);
    wait_for_one_cluster(&[&first, &second, &third]).await;
    assert_eq!(third.routing.epoch(), Epoch(3));
}

/// A node of another cluster took over the port of one seed. The members that answer are enough.
#[tokio::test(start_paused = true)]
async fn member_starts_when_one_seed_is_of_another_cluster() {
    let world = World::new(14, 3);
    let disks = disks(1..=3);
    let nodes: Vec<RunningNode> = disks.iter().map(|d| world.start(d)).collect();
    let cluster = wait_for_one_cluster(&nodes.iter().collect::<Vec<_>>()).await;

    let mut nodes = nodes.into_iter();
    nodes.next().unwrap().crash();
    nodes.next().unwrap().crash();
    let own = World { seeds: Vec::new(), network: world.network.clone(), ..World::new(0, 1) };
    let stranger = own.start_at(&new_disk(9, 9), &address_of(2));
    wait_until("the stranger has its own cluster", || stranger.cluster().is_some()).await;

    let restarted = world.start(&disks[0]);
    assert_eq!(wait_for_one_cluster(&[&restarted]).await, cluster);

    // While only the foreign node answers, the member waits, and then refuses to serve alone.
    restarted.crash();
    nodes.next().unwrap().crash();
    let waiting = world.start(&disks[0]);
    sleep(FOREIGN_CLUSTER_TIMEOUT / 2).await;
    assert!(waiting.cluster().is_none());

    let third = world.start(&disks[2]);
    assert_eq!(
        wait_for_one_cluster(&[&waiting, &third]).await,
        cluster,
        "two members that start find each other"
    );

    waiting.crash();
    third.crash();
    let error = world.start(&disks[0]).startup_error().await;
    assert!(matches!(&error, BootstrapError::Stop(BootstrapConflict::Foreign { .. })), "{error}");

    // It also refuses if the foreign node is too busy to repeat its answer.
    let waiting = world.start(&disks[0]);
    sleep(FOREIGN_CLUSTER_TIMEOUT / 2).await;
    world.network.cut_requests(|_, _, _| true);
    let error = waiting.startup_error().await;
    assert!(matches!(&error, BootstrapError::Stop(BootstrapConflict::Foreign { .. })), "{error}");
}

#[tokio::test(start_paused = true)]
async fn cluster_begins_at_a_time_that_most_clocks_have_reached() {
    let bootstrap = World::new(1, 3).start(&disks(1..=1)[0]).bootstrap;
    let founder = |node| Announcement { node: NodeNum(node), ..bootstrap.own_announcement.clone() };
    let founders = [1, 2, 3].map(founder);
    assert_eq!(bootstrap.majority_time_ms(&founders), None);
    for (node, wall_ms) in [(2, 1_000), (3, FOUNDED_MS - 60_000)] {
        bootstrap.parts.clock.observe_wall(NodeNum(node), wall_ms, Duration::ZERO);
        assert_eq!(bootstrap.majority_time_ms(&founders), Some(wall_ms));
    }
}
