from cart import Cart


def test_cart_keeps_items_from_both_sides_of_a_partition(a3_cluster):
    phone = Cart(a3_cluster.connect(1), "ada", "phone")
    laptop = Cart(a3_cluster.connect(2), "ada", "laptop")
    phone.add("mug")
    with a3_cluster.cut(1):
        phone.add("tea")
        laptop.add("jam")
    a3_cluster.run("repair", "--wait")  # Runs anti-entropy now, so that all replicas agree.

    checkout = Cart(a3_cluster.connect(3), "ada", "checkout")
    assert checkout.items() == {"mug", "tea", "jam"}, "the cart must keep every item"


def test_users_have_separate_carts(a3_cluster):
    store = a3_cluster.connect()
    Cart(store, "adam", "phone").add("mug")
    a3_cluster.run("repair", "--wait")
    assert Cart(store, "ada", "laptop").items() == set()
