//! Nodes whose only seed is the node itself.

use a3_types::Features;

use super::*;

#[tokio::test(start_paused = true)]
async fn node_that_is_its_only_seed_bootstraps_a_cluster_of_one() {
    let world = World::new(1, 1);
    assert_eq!(world.seeds, [at(1)]);
    one_cluster(&[&world.start(&new_disk(1, 1))]).await;
}

#[tokio::test(start_paused = true)]
async fn join_bootstraps_no_cluster() {
    let world = World { place: JoinMode::New, ..World::new(1, 1) };
    let life = world.start(&new_disk(1, 1));
    sleep(Duration::from_secs(60)).await;
    assert_eq!(life.cluster(), None);
}

/// A DNS name may lead to this node now, and to another one later.
#[test]
fn only_fixed_addresses_prove_that_a_node_is_alone() {
    let disk = new_disk(1, 1);
    let Identity { node, instance, .. } = disk.lock().identity.clone();
    let me = Announcement {
        node,
        instance,
        zone: None,
        weight: 1,
        mesh_address: at(1),
        http_address: String::new(),
        cluster_size: 1,
        rf: 2,
        features: Features::SUPPORTED,
    };
    let mut fold = BootstrapFold::new(me.clone());
    let seeds = |seeds: &[&str]| seeds.iter().map(|seed| (*seed).to_owned()).collect::<Vec<_>>();
    let loopback = seeds(&["127.0.0.1:50050", "localhost:50050"]);
    assert!(!fold.is_alone(&loopback), "another node may be there");
    for address in ["127.0.0.1:50050", "localhost:50050", "a3.example:50050"] {
        fold.answered(address, vec![me.clone()], Duration::ZERO).unwrap();
    }
    assert!(fold.is_alone(&loopback) && fold.is_alone(&[at(1)]));
    assert!(!fold.is_alone(&seeds(&["a3.example:50050"])) && !fold.is_alone(&[at(1), at(2)]));
    let of_three = BootstrapFold::new(Announcement { cluster_size: 3, ..me });
    assert!(!of_three.is_alone(&[at(1)]));
}
