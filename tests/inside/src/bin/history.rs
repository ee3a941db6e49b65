//! `history FILE`: checks whether a history of concurrent clients is linearizable. Exits with 0 if
//! it is, 1 if it is not, and 2 if the file is no valid history. `kctl_inside_tests::history::parse`
//! documents the format.

use std::process::ExitCode;

use kctl_inside_tests::history::{Verdict, check, parse};

fn check_file() -> Result<Verdict, String> {
    let path = std::env::args().nth(1).ok_or("usage: history FILE")?;
    let text = std::fs::read_to_string(&path).map_err(|e| format!("{path}: {e}"))?;
    check(&parse(&text)?)
}

fn main() -> ExitCode {
    match check_file() {
        Ok(Verdict::Linearizable(order)) => {
            println!("linearizable: found an order of {} calls", order.len());
            ExitCode::SUCCESS
        }
        Ok(Verdict::NotLinearizable { longest, stuck }) => {
            println!(
                "not linearizable: no order of {} calls can continue with the calls of lines \
                 {stuck:?}",
                longest.len()
            );
            println!("the longest order, by line: {longest:?}");
            ExitCode::from(1)
        }
        Err(why) => {
            eprintln!("{why}");
            ExitCode::from(2)
        }
    }
}
