//! Asks etcd or ZooKeeper for the lock of a fence, as `etcdctl` or `zkCli` would: past the gateway, on a
//! connection of its own.

use fencegate::FenceName;
use fencegate::internal::lock::etcd::EtcdUrl;
use fencegate::internal::lock::zookeeper::ZookeeperUrl;

pub enum LockObserver {
    Etcd(Box<etcd_client::Client>, EtcdUrl),
    Zookeeper(zookeeper_client::Client, ZookeeperUrl),
}

impl LockObserver {
    /// Connects. Returns `None` for other lock services, and for URLs with TLS or a login.
    pub async fn connect(url: &str) -> anyhow::Result<Option<Self>> {
        if let Ok(url) = EtcdUrl::parse(url)
            && !url.is_encrypted
            && url.login.is_none()
        {
            let client = etcd_client::Client::connect(&url.members, None).await?;
            return Ok(Some(Self::Etcd(Box::new(client), url)));
        }
        if let Ok(url) = ZookeeperUrl::parse(url)
            && url.certificates.is_none()
            && url.login.is_none()
        {
            let client = zookeeper_client::Client::connect(&url.connect_string()).await?;
            return Ok(Some(Self::Zookeeper(client, url)));
        }
        Ok(None)
    }

    /// Describes the first key in the queue of the fence, with its number. Returns `None` if there is none.
    pub async fn describe_lock(&self, fence: &FenceName) -> anyhow::Result<Option<String>> {
        match *self {
            Self::Etcd(ref client, ref url) => {
                let queue = format!("{}/{fence}/", url.prefix);
                let options = etcd_client::GetOptions::new().with_prefix();
                let found = client.kv_client().get(queue.as_str(), Some(options)).await?;
                let first = found.kvs().iter().map(|key| key.create_revision()).min();
                Ok(first.map(|number| format!("etcd: the key in {queue} has the create revision {number}")))
            }
            Self::Zookeeper(ref client, ref url) => {
                let (queue, mut numbers) = (url.queue_path(fence), Vec::new());
                // This session's server may lag behind that of the gateway.
                client.sync(&queue).await?;
                let names = match client.list_children(&queue).await {
                    Err(zookeeper_client::Error::NoNode) => Vec::new(),
                    names => names?,
                };
                for name in names {
                    let stat = client.check_stat(&format!("{queue}/{name}")).await?;
                    numbers.extend(stat.map(|stat| stat.czxid));
                }
                let first = numbers.into_iter().min();
                Ok(first.map(|number| format!("ZooKeeper: the znode in {queue} has the czxid {number}")))
            }
        }
    }
}
