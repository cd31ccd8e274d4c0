//! The manual's Rust snippets compile.

use fs_client::meta::coordination::{LockOptions, NamedLock};
use fs_client::meta::znodes::Znodes;
use protocol::EntryName;
use protocol::identity::Identity;

#[expect(dead_code, reason = "it only has to compile")]
async fn coordination() -> Result<(), Box<dyn std::error::Error>> {
    let servers = vec!["10.0.0.1:7101".parse()?];
    let endpoint = fs_client::mount::bind(&servers, Identity::load("/etc/zabfs/client/tls".as_ref())?)?;
    let znodes = Znodes::connect(endpoint, servers).await?;
    let lock = NamedLock::take(znodes.session(), EntryName::new("deploy")?, &LockOptions::default()).await?;
    lock.release().await?;
    znodes.close().await;
    Ok(())
}

#[test]
fn the_snippet_about_coordination_is_the_one_that_compiles() {
    let page = include_str!("../../docs/use/COORDINATION.md");
    let snippet =
        page.lines().skip_while(|line| *line != "```rust").skip(1).take_while(|line| *line != "```");
    let indented: String = snippet.map(|line| format!("    {line}\n")).collect();
    assert!(!indented.is_empty() && include_str!("manual.rs").contains(&indented), "{indented}");
}
