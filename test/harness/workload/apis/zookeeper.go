package apis

import (
	"context"
	"errors"
	"fmt"
	"time"
)

func (r *round) znodePrefix() string { return "/" + r.name + "-" }

func (r *round) znodePaths(n int) (paths []string) {
	for i := range n {
		paths = append(paths, fmt.Sprint(r.znodePrefix(), i))
	}
	return paths
}

// zooKeeperKeys is a keyStore.
type zooKeeperKeys struct {
	*round
	paths []string
	idle  chan *zkSession // one session for each concurrent request
	// fence waits until no earlier request of the session can execute. It outlasts that request's deadline.
	fence func(*zkSession) error
}

func playZooKeeperKeys(ctx context.Context, r *round) error {
	k := zooKeeperKeys{
		round: r,
		paths: r.znodePaths(keyCount),
		idle:  make(chan *zkSession, 2),
		fence: func(z *zkSession) error { return r.retry(ctx, "reconnect", z.reconnect) },
	}
	for range cap(k.idle) {
		z := &zkSession{round: r}
		defer z.disconnect()
		k.idle <- z
	}
	return playKeys(ctx, r, k)
}

func (k zooKeeperKeys) read(ctx context.Context) (snapshot, error) {
	z := <-k.idle
	defer func() { k.idle <- z }()
	return k.readWith(ctx, z)
}

func (k zooKeeperKeys) readWith(ctx context.Context, z *zkSession) (snapshot, error) {
	nodes, err := z.read(ctx, k.paths...)
	s := snapshot{revision: z.zxid}
	for i, n := range nodes {
		s.values[i] = n.data
		s.revisions[i] = n.Mzxid
	}
	return s, err
}

// apply reads first, because ZooKeeper has no put, and its conditions are versions, which restart with each creation.
func (k zooKeeperKeys) apply(ctx context.Context, w keyWrite) error {
	z := <-k.idle
	defer func() { k.idle <- z }()
	nodes, err := z.read(ctx, k.paths...)
	if err != nil {
		return notSent(err)
	}

	var parts []byte
	for n, key := range w.keys {
		exists, version := nodes[key].data != "", zkAnyVersion
		if w.conditional && n == 0 {
			exists, version = w.expectedValue != "", nodes[key].Version
			if nodes[key].data != w.expectedValue {
				version++
			}
		}
		switch {
		case exists && w.value == "":
			parts = jute(parts, zkMultiHeader{Op: zkDelete}, k.paths[key], version)
		case exists:
			parts = jute(parts, zkMultiHeader{Op: zkSetData}, k.paths[key], w.value, version)
		case w.value != "":
			parts = jute(parts, zkMultiHeader{Op: zkCreate}, zkCreateRequest(k.paths[key], w.value, zkPersistent))
		}
	}

	err = z.multi(ctx, parts)
	switch {
	case errors.Is(err, errNoZnode):
		return errConflict
	case errors.Is(err, errUnknown):
		return worstError(err, k.fence(z))
	}
	return err
}

// nextChange restores watches on a new connection. An event must arrive if, and before, a read shows a change.
func (k zooKeeperKeys) nextChange(ctx context.Context, since snapshot) (snapshot, error) {
	z := <-k.idle
	defer func() { k.idle <- z }()
	var existing, missing []string
	for i, path := range k.paths {
		if since.values[i] == "" {
			missing = append(missing, path)
		} else {
			existing = append(existing, path)
		}
	}

	z.disconnect()
	z.events = 0
	if _, err := z.call(ctx, zkSetWatches, since.revision, existing, missing, []string{}); err != nil {
		return since, err
	}

	for conn := z.conn; ; k.pause(ctx, time.Second) {
		got, err := k.readWith(ctx, z)
		switch changed := got.values != since.values; {
		case err != nil:
			return got, err
		case z.conn != conn:
			return got, errSessionMoved
		case changed != (z.events > 0):
			return got, fmt.Errorf("got %d events between %+v and %+v", z.events, since, got)
		case changed:
			return got, nil
		}
	}
}

// zooKeeperLock is a lockService whose lock is an ephemeral znode.
type zooKeeperLock struct {
	*round
	observer *zkSession
	sessions map[string]*zkSession
}

func playZooKeeperLocks(ctx context.Context, r *round) error {
	k := zooKeeperLock{r, &zkSession{round: r}, make(map[string]*zkSession)}
	defer func() {
		k.observer.disconnect()
		for _, z := range k.sessions {
			z.disconnect()
		}
	}()
	return playSessions(ctx, r, k, 0)
}

func (k zooKeeperLock) open(ctx context.Context) (string, error) {
	z := &zkSession{round: k.round, keepsID: true}
	if err := z.reconnect(ctx); err != nil {
		z.disconnect()
		return "", err
	}
	id := fmt.Sprint(z.id)
	k.sessions[id] = z
	return id, nil
}

func (k zooKeeperLock) renew(ctx context.Context, id string) error {
	return k.sessions[id].reconnect(ctx)
}

func (k zooKeeperLock) destroy(ctx context.Context, id string) error {
	defer k.sessions[id].disconnect()
	_, err := k.sessions[id].call(ctx, zkClose)
	return err
}

func (k zooKeeperLock) acquire(ctx context.Context, id string) (uint64, error) {
	resp, err := k.sessions[id].call(ctx, zkCreate2, zkCreateRequest("/"+k.name, id, zkEphemeral))
	if err != nil {
		return 0, err
	}
	var stat zkStat
	err = readJute(resp, new(string), &stat)
	return stat.Czxid, err
}

func (k zooKeeperLock) release(ctx context.Context, id string, _ uint64) error {
	_, err := k.sessions[id].call(ctx, zkDelete, "/"+k.name, zkAnyVersion)
	return err
}

func (k zooKeeperLock) holder(ctx context.Context) (string, error) {
	nodes, err := k.observer.read(ctx, "/"+k.name)
	if err != nil || nodes[0].data == "" {
		return "", err
	}
	return fmt.Sprint(nodes[0].Owner), nil
}
