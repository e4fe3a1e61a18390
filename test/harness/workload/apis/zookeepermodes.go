package apis

import (
	"context"
	"errors"
	"fmt"
	"time"
)

const (
	modeSteps  = 60
	modeZnodes = 4
)

// modeZnode is the expected state of a znode.
type modeZnode struct {
	data      string // empty: it does not exist
	mayExpire bool
}

// modeRound replaces znodes by others of random modes. Only emptied containers and expired TTL znodes may disappear, and
// sequence numbers only increase.
type modeRound struct {
	*round
	session *zkSession
	paths   []string
	want    [modeZnodes]modeZnode
}

func playZooKeeperModes(ctx context.Context, r *round) error {
	m := &modeRound{round: r, session: &zkSession{round: r}, paths: r.znodePaths(modeZnodes)}
	defer m.session.disconnect()

	var err error
	for err == nil && r.nextStep(ctx, modeSteps) {
		if r.oneIn(4) {
			err = ignore(m.checkSequence(ctx), errRejected, errUnknown)
		} else {
			err = m.replace(ctx, r.rng.IntN(modeZnodes))
		}
	}
	return worstError(err, r.retry(ctx, "clean up", m.deleteAll))
}

func (m *modeRound) replace(ctx context.Context, i int) error {
	var parts []byte
	path := m.paths[i]
	if m.want[i].data != "" {
		parts = jute(zkMultiHeader{Op: zkDelete}, path, zkAnyVersion)
	}

	next := modeZnode{data: m.newValue(), mayExpire: m.oneIn(2)}
	switch {
	case m.oneIn(3):
		ttl := 1000 * time.Hour // beyond any clock jump
		if next.mayExpire {
			ttl = time.Millisecond
		}
		parts = jute(parts, zkMultiHeader{Op: zkCreateTTL}, zkCreateRequest(path, next.data, zkTTL), ttl.Milliseconds())
	case next.mayExpire:
		parts = jute(parts, zkMultiHeader{Op: zkCreateContainer}, zkCreateRequest(path, next.data, zkContainer),
			zkMultiHeader{Op: zkCreate}, zkCreateRequest(path+"/child", next.data, zkPersistent),
			zkMultiHeader{Op: zkDelete}, path+"/child", zkAnyVersion)
	default:
		parts = jute(parts, zkMultiHeader{Op: zkCreate}, zkCreateRequest(path, next.data, zkPersistent))
	}

	outcome := m.write(ctx, fmt.Sprintf("replace %s by %+v", path, next), func(ctx context.Context) error { return m.session.multi(ctx, parts) })
	if err := ignore(outcome, errRejected, errUnknown, errNoZnode); err != nil {
		return err
	}

	// After an unknown outcome the session reconnects, so this read is final.
	nodes, err := fetch(ctx, m.round, "read", func(ctx context.Context) ([]znode, error) { return m.session.read(ctx, m.paths...) })
	if err != nil {
		return err
	}
	if outcome == nil || (errors.Is(outcome, errUnknown) && next.matches(nodes[i])) {
		m.want[i] = next
	}
	for i, got := range nodes {
		if !m.want[i].matches(got) {
			return fmt.Errorf("znode %s has %q, want %+v", m.paths[i], got.data, m.want[i])
		}
		m.want[i].data = got.data
	}
	return nil
}

func (want modeZnode) matches(got znode) bool {
	return got.data == want.data || (got.data == "" && want.mayExpire)
}

// checkSequence creates and deletes a sequential znode. It is ephemeral, so that a failure leaves nothing behind.
func (m *modeRound) checkSequence(ctx context.Context) error {
	return m.write(ctx, "create a sequential znode", func(ctx context.Context) error {
		resp, err := m.session.call(ctx, zkCreate, zkCreateRequest("/sequence-", m.name, zkEphemeral|zkSequential))
		if err != nil {
			return err
		}
		var path string
		if err := readJute(resp, &path); err != nil {
			return err
		}
		if path <= m.lastSequential {
			return fmt.Errorf("created %s after %s", path, m.lastSequential)
		}
		m.lastSequential = path

		_, err = m.session.send(ctx, zkDelete, path, zkAnyVersion)
		return err
	})
}

func (m *modeRound) deleteAll(ctx context.Context) error {
	for _, path := range m.paths {
		if _, err := m.session.call(ctx, zkDelete, path, zkAnyVersion); ignore(err, errNoZnode) != nil {
			return err
		}
	}
	return nil
}
