//! A Rust server whose `main` returns still says goodbye, although its runtime ends next.

use roomcast::{ClusterSecret, Event, Node};
use tokio::runtime::Builder;

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_is_dropped_with_its_runtime_says_goodbye() {
    let secret = ClusterSecret::generate().unwrap();
    let builder = || Node::builder().listen("127.0.0.1:0").secret(secret.clone());
    let survivor = builder().start().await.unwrap();
    for runtime in [Builder::new_multi_thread, Builder::new_current_thread].repeat(3) {
        let mut events = survivor.events();
        let builder = builder().seeds([survivor.members()[0].addr]);
        let (fail, failed) = tokio::sync::oneshot::channel();
        let main = async move {
            let _node = builder.start().await.unwrap();
            failed.await.unwrap();
        };
        let process = std::thread::spawn(move || runtime().enable_all().build().unwrap().block_on(main));
        while !matches!(events.recv().await.unwrap(), Event::LinkSynced { .. }) {}
        fail.send(()).unwrap();
        process.join().unwrap();
        loop {
            if let Event::LinkDown { reason, .. } = events.recv().await.unwrap() {
                assert_eq!(reason, "the other server left");
                break;
            }
        }
    }
}
