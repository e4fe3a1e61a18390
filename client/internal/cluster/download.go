package cluster

import (
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// mapDownload lets the client download a new map from one node at a time. If that node is slow, a second download takes over
// began while the first continues.
type mapDownload struct {
	began          atomic.Int64  // start of the current download, in nanoseconds since Cluster.started; 0 if there is none
	announcedEpoch atomic.Uint64 // highest epoch that a node has reported since the last download ended
}

// ObserveHeader records the revision of a response from the node, and downloads its map if that is newer.
func (n *Node) ObserveHeader(h *kvdpb.ResponseHeader) {
	n.cluster.observeRevision(h.GetRevision())
	n.observeEpoch(h.GetEpoch())
}

// observeEpoch downloads the node's map in the background if the epoch that it has reported is newer than the client's.
// All nodes announce a new map at about the same time, so it is only requested from the first one.
func (n *Node) observeEpoch(epoch uint64) {
	c := n.cluster
	if epoch <= c.epoch() {
		return
	}
	storeMax(&c.download.announcedEpoch, epoch)

	if !n.mapRequests.tryBeginDownload() {
		return
	}
	began, ok := c.beginDownload()
	if !ok {
		n.mapRequests.endDownload()
		return
	}
	started := n.Go(func() { n.download(began) })
	if !started {
		c.endDownload(began)
	}
}

// download fetches the node's map.
func (n *Node) download(began int64) {
	c := n.cluster
	oldEpoch := c.epoch()
	c.fetchMap(n, changedMap, c.MaxAttemptTimeout())
	if c.epoch() != oldEpoch {
		n.mapRequests.endDownload()
		c.endDownload(began)
		return
	}

	// Other nodes may take over immediately. This one backs off, or each of its responses would start another download.
	c.endDownload(began)
	_ = notify.Pause(c.ctx, minRefreshInterval)
	n.mapRequests.endDownload()
}

// beginDownload reports whether a download may start: either none is in progress, or the current one is slow enough that
// its node may have failed. The caller must pass began to endDownload.
func (c *Cluster) beginDownload() (began int64, ok bool) {
	now := max(int64(time.Since(c.started)), 1) // 0 is reserved for "no download"
	latest := c.download.began.Load()
	slowAfter := c.cfg.AttemptTimeout * slowTicks / ticksPerAttempt
	if latest != 0 && time.Duration(now-latest) < slowAfter {
		return 0, false
	}
	return now, c.download.began.CompareAndSwap(latest, now)
}

// endDownload requests a refresh if the download has failed, or if a still newer map was announced meanwhile.
func (c *Cluster) endDownload(began int64) {
	// Clear this first, so that later announcements start their own download.
	c.download.began.CompareAndSwap(began, 0)
	if c.download.announcedEpoch.Swap(0) > c.epoch() {
		c.requestRefresh()
	}
}
