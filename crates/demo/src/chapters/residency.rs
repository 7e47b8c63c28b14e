//! Data residency: a bucket stays in `eu`, even while a node there is down.

use std::path::Path;
use std::process::Command;

use quorate_client::Quorum;
use rand::Rng;
use rand::distr::Alphanumeric;

use crate::record::{DataType, Key, RESTRICTED};
use crate::regions::Region;
use crate::story::Story;
use crate::view::CONNECTED;
use crate::workload;

const PATIENTS: usize = 50;

pub(super) async fn run(story: &mut Story) -> Result<(), String> {
    workload::create_bucket(&story.clients, RESTRICTED, |bucket| {
        workload::by_region(bucket).regions([Region::Eu.name()])
    })
    .await?;

    let down = Region::Eu.nodes()[1];
    story.regions.cluster.kill_node(down);
    story.view.set_state(Region::Eu, "one node down");
    // Every value begins with this mark, so that grep finds all of them. It is random because nodes
    // compress their files, and random text does not compress.
    let mark: String = rand::rng()
        .sample_iter(Alphanumeric)
        .take(24)
        .map(char::from)
        .collect();
    let client = story.client(Region::Eu);
    for number in 0..PATIENTS {
        let key = Key::new(DataType::Register, RESTRICTED, format!("patient-{number}"));
        let value = format!("{mark}, number {number}");
        let put = || {
            story
                .shop
                .put(&client, &key, value.as_bytes(), Quorum::Local)
        };
        // The node that was killed may have received this write. Its outcome is then unknown, so
        // the client repeats it.
        let done = match put().await {
            Err(error) if error.may_have_happened() => put().await,
            done => done,
        };
        done.map_err(|error| format!("a write to '{RESTRICTED}': {error}"))?;
    }
    // Wait, because a faulty hinted handoff or anti-entropy would need time to copy data to the
    // other regions.
    story.watch(12).await;

    let dir = story.regions.cluster.dir().join("cluster");
    let [eu, us, ap] = Region::ALL.map(|region| search(&dir, region, &mark));
    let (eu, us, ap) = (eu?, us?, ap?);
    story.view.print_paragraph(&format!(
        "node-{down} in eu is down, and {PATIENTS} patients were written. Files in which grep \
         finds them: {eu} in eu, {us} in us, {ap} in ap."
    ));
    story.report.add(
        "files elsewhere with data for eu only",
        (us + ap).to_string(),
    );
    story.regions.start_node(down);
    story.regions.ready(&[Region::Eu]).await?;
    story.view.set_state(Region::Eu, CONNECTED);
    if eu == 0 {
        return Err("the search does not even find the data where it must be".into());
    }
    if us + ap > 0 {
        return Err(format!(
            "data that is restricted to eu was found in {} files of other regions",
            us + ap
        ));
    }
    Ok(())
}

/// The number of files of a region's nodes in which `grep` finds this text.
fn search(cluster: &Path, region: Region, text: &str) -> Result<usize, String> {
    let dirs = region
        .nodes()
        .map(|node| cluster.join(format!("node-{node}")));
    let found = Command::new("grep")
        .args(["-rlaF", text])
        .args(dirs)
        .output();
    let found = found.map_err(|error| format!("cannot run grep: {error}"))?;
    // Files may disappear during the search because the nodes are running, so grep's exit code
    // means nothing.
    Ok(String::from_utf8_lossy(&found.stdout).lines().count())
}
