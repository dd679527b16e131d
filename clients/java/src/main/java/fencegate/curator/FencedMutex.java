package fencegate.curator;

import fencegate.Fencegate;
import fencegate.Lease;
import fencegate.OutsideLock;
import java.util.concurrent.TimeUnit;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.zookeeper.KeeperException;
import org.apache.zookeeper.data.Stat;

/**
 * Curator's mutex with a fence. It guards its thread from the outermost {@code acquire} to the last
 * {@code release}. The token's number is the czxid of the lock's node.
 */
public final class FencedMutex extends InterProcessMutex {
  private final Fencegate locks;
  private final CuratorFramework curator;
  private final String fence;
  private final ThreadLocal<Holding> holdings = new ThreadLocal<>();

  /** All programs that lock the path have to name the same fence. */
  public FencedMutex(Fencegate locks, CuratorFramework curator, String path, String fence) {
    super(curator, path);
    this.locks = locks;
    this.curator = curator;
    this.fence = fence;
  }

  @Override
  public void acquire() throws Exception {
    super.acquire();
    enter();
  }

  @Override
  public boolean acquire(long time, TimeUnit unit) throws Exception {
    boolean isAcquired = super.acquire(time, unit);
    if (isAcquired) {
      enter();
    }
    return isAcquired;
  }

  /** Releases the fence, and then the mutex. Both wait for a transaction that is still open. */
  @Override
  public void release() throws Exception {
    Holding holding = holding();
    if (--holding.depth > 0) {
      super.release();
    } else {
      holdings.remove();
      holding.lease.release();
    }
  }

  /** The lease of this thread, which has to hold the mutex. */
  public Lease lease() {
    return holding().lease;
  }

  private Holding holding() {
    Holding holding = holdings.get();
    if (holding == null) {
      throw new IllegalMonitorStateException("this thread does not hold the lock \"" + fence + '"');
    }
    return holding;
  }

  private void enter() throws Exception {
    if (holdings.get() == null) {
      var holding = new Holding(getLockPath());
      try {
        var node = new Stat();
        curator.getData().storingStatIn(node).forPath(holding.path);
        holding.lease = locks.take(fence, node.getCzxid(), holding);
      } catch (Exception e) {
        super.release();
        throw e;
      }
      holdings.set(holding);
    }
    holdings.get().depth++;
  }

  private final class Holding implements OutsideLock {
    /** Curator tells it only to the thread that has acquired the mutex. */
    final String path;

    Lease lease;
    int depth;

    Holding(String path) {
      this.path = path;
    }

    /** A transaction goes through the leader. A read may come from a server that is behind. */
    @Override
    public boolean renew() throws Exception {
      try {
        curator.transaction().forOperations(curator.transactionOp().check().forPath(path));
        return true;
      } catch (KeeperException.NoNodeException e) {
        return false;
      }
    }

    @Override
    public void release() throws Exception {
      FencedMutex.super.release();
    }
  }
}
