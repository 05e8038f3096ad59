//! Makes a payment for each line of standard input, and prints its reply: `payments_caller PEER...`.
//! A line has an id, the payer, the payee and the cents.

#[path = "../../../examples/payments.rs"]
#[allow(dead_code, reason = "only its types are needed")]
mod example;

use std::time::Duration;

use coracle::{Client, Error};

use self::example::{BANKS, Bank, Command};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::builder(std::env::args().skip(1)).timeout(Duration::from_secs(120));
    let banks = client.connect().wait()?.group::<Bank>(BANKS.name).wait()?;
    for line in std::io::stdin().lines() {
        let line = line?;
        let [id, from, to, cents] = Vec::from_iter(line.split(' '))[..] else {
            return Err(format!("{line:?} is not a payment").into());
        };
        let payment = Command::Pay { from: from.into(), to: to.into(), cents: cents.parse()? };
        match banks.by_key(from).write_with_id(id, &payment).wait() {
            Ok(balance) => println!("{balance}"),
            Err(Error::Refused(reason)) => println!("refused: {reason}"),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
