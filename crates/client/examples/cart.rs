//! A shopping cart that two devices edit concurrently, with application-side conflict resolution.
//!
//! Merging siblings by union would resurrect removed items, as in the Dynamo paper. So each item
//! has a revision, and a removal leaves a tombstone. CRDT sets and maps do this for you.
//!
//! Run `quorate dev` in another terminal, and then `cargo run -p quorate-client --example cart`.

use std::collections::BTreeMap;

use quorate_client::{Client, Result};
use serde::{Deserialize, Serialize};

/// The state of one item. Ordered by revision, then by quantity.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct LineItem {
    revision: u64,
    /// 0 marks a removed item.
    pub quantity: u32,
}

/// Line items by product name.
pub type Cart = BTreeMap<String, LineItem>;

/// Sets the quantity of a product. 0 removes it.
pub fn set_quantity(cart: &mut Cart, product: &str, quantity: u32) {
    let item = cart.entry(product.to_owned()).or_default();
    item.revision += 1;
    item.quantity = quantity;
}

/// Merges siblings. Edits of different items all survive. Of concurrent edits of the same item,
/// only one does: the higher revision, or on a tie, the larger quantity.
pub fn merge(siblings: Vec<Cart>) -> Cart {
    let mut merged = Cart::new();
    for (product, item) in siblings.into_iter().flatten() {
        let latest = merged.entry(product).or_default();
        *latest = item.max(*latest);
    }
    merged
}

/// Adds and removes items concurrently. Returns the remaining items.
pub async fn run(client: &Client) -> Result<Cart> {
    let carts = client.bucket("json-carts");
    let set = |product: &'static str, quantity| {
        let update = carts.update_json("ada", move |siblings| {
            let mut cart = merge(siblings);
            set_quantity(&mut cart, product, quantity);
            cart
        });
        update.into_future()
    };
    tokio::try_join!(set("tea", 1), set("milk", 2))?;
    tokio::try_join!(set("tea", 0), set("eggs", 6))?;
    let mut cart = carts
        .get_json("ada")
        .resolve(merge)
        .await?
        .unwrap_or_default();
    cart.retain(|_, item| item.quantity > 0);
    Ok(cart)
}

#[tokio::main]
async fn main() -> Result<()> {
    let client = Client::from_env().await?;
    println!("{:?}", run(&client).await?);
    Ok(())
}
