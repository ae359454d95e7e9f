//! Payments that take effect exactly once: `cargo run -p pontoon-clerk --example payments`
//!
//! Each account is a number of cents. A payment changes two accounts as one atomic step. If a
//! server fails, the Clerk sends the payment again, and the servers recognize it.

#![allow(clippy::print_stdout, reason = "an example prints its results")]

use pontoon_clerk::{Clerk, ClerkError, ClerkOptions};

const PAYMENTS: i64 = 2_000;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let clerk = Clerk::connect(ClerkOptions::new(["127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003"]))?;
    clerk.delete("account:ann").await?;
    clerk.delete("account:bob").await?;

    for cents in 1..=PAYMENTS {
        pay(&clerk, "ann", "bob", cents).await?;
        if cents % 100 == 0 {
            println!("{cents} payments");
        }
    }
    let (ann, bob) = (balance(&clerk, "ann").await?, balance(&clerk, "bob").await?);
    let expected = PAYMENTS * (PAYMENTS + 1) / 2;
    println!("ann has {ann}, bob has {bob}; expected: {expected}");
    assert_eq!((ann, bob), (-expected, expected), "a payment was lost, or took effect twice");
    clerk.close().await;
    Ok(())
}

async fn pay(clerk: &Clerk, from: &str, to: &str, cents: i64) -> Result<(), ClerkError> {
    let (from, to, cents) = (format!("account:{from}"), format!("account:{to}"), cents.to_string());
    loop {
        match clerk.transaction(&[&["DECRBY", &from, &cents], &["INCRBY", &to, &cents]]).await {
            // Too few servers ran for 10 seconds. The payment has certainly not happened.
            Err(ClerkError::NotExecuted { reason }) => println!("trying again: {reason}"),
            // `Unknown` ends here, too: a person has to look at the accounts then.
            outcome => return outcome.map(drop),
        }
    }
}

async fn balance(clerk: &Clerk, account: &str) -> Result<i64, Box<dyn std::error::Error>> {
    let cents = clerk.get(format!("account:{account}")).await?.ok_or("there is no such account")?;
    Ok(std::str::from_utf8(&cents)?.parse()?)
}
