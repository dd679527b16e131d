package fencegate.curator;

import fencegate.Fencegate;
import fencegate.Lease;
import fencegate.OutsideLock;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.zookeeper.KeeperException;
import org.apache.zookeeper.data.Stat;

/**
 * Curator's mutex with a fence. It guards its thread from the outermost {@code acquire} to the last
 * {@code release}. The token's number is the czxid of the lock's node, if that is above the last
 * token's number.
 */
public final class FencedMutex extends InterProcessMutex {
  private final Fencegate locks;
  private final CuratorFramework curator;
  private final String path;
  private final String fence;
  private final Map<Thread, Holding> holdings = new ConcurrentHashMap<>();

  /** All programs that lock the path have to name the same fence. */
  public FencedMutex(Fencegate locks, CuratorFramework curator, String path, String fence) {
    super(curator, path);
    this.locks = locks;
    this.curator = curator;
    this.path = path;
    this.fence = fence;
  }

  @Override
  public void acquire() throws Exception {
    if (!reenter()) {
      super.acquire();
      take();
    }
  }

  @Override
  public boolean acquire(long time, TimeUnit unit) throws Exception {
    if (!reenter() && super.acquire(time, unit)) {
      take();
    }
    return isOwnedByCurrentThread();
  }

  @Override
  public boolean isOwnedByCurrentThread() {
    return holdings.containsKey(Thread.currentThread());
  }

  @Override
  public boolean isAcquiredInThisProcess() {
    return !holdings.isEmpty() || super.isAcquiredInThisProcess();
  }

  /**
   * Releases the fence, and then the mutex. If a guarded transaction is still open, the call
   * returns, and both are released when that transaction ends.
   */
  @Override
  public void release() throws Exception {
    Holding holding = holding();
    if (--holding.depth == 0) {
      holdings.remove(Thread.currentThread());
      holding.lease.release();
    }
  }

  /** The lease of this thread, which has to hold the mutex. */
  public Lease lease() {
    return holding().lease;
  }

  private Holding holding() {
    Holding holding = holdings.get(Thread.currentThread());
    if (holding == null) {
      throw new IllegalMonitorStateException("this thread does not hold the lock \"" + fence + '"');
    }
    return holding;
  }

  /** Uses the node that the thread holds, or that its open transaction keeps, if there is one. */
  private boolean reenter() {
    if (isOwnedByCurrentThread()) {
      holding().depth++;
    } else {
      locks
          .resume(fence, kept -> kept instanceof Node node && node.isFor(path))
          .ifPresent(this::hold);
    }
    return isOwnedByCurrentThread();
  }

  private void take() throws Exception {
    try {
      var node = new Node();
      var stat = new Stat();
      curator.getData().storingStatIn(stat).forPath(node.nodePath);
      hold(locks.take(fence, stat.getCzxid(), node));
    } catch (Exception e) {
      super.release();
      throw e;
    }
  }

  private void hold(Lease lease) {
    holdings.put(Thread.currentThread(), new Holding(lease));
  }

  private static final class Holding {
    final Lease lease;
    int depth = 1;

    Holding(Lease lease) {
      this.lease = lease;
    }
  }

  private final class Node implements OutsideLock {
    /** Curator tells it only to the thread that has acquired the mutex. */
    final String nodePath = getLockPath();

    boolean isFor(String mutexPath) {
      return path.equals(mutexPath);
    }

    /** A transaction goes through the leader. A read may come from a server that is behind. */
    @Override
    public boolean renew() throws Exception {
      try {
        curator.transaction().forOperations(curator.transactionOp().check().forPath(nodePath));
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
