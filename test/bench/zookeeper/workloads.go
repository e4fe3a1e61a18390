package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
)

const (
	// ownZnodes is the highest number of callers in a workload. Each has a znode of its own.
	ownZnodes    = 512
	wideChildren = 1000

	hotPath, lockPath, queuePath, widePath = "/hot", "/lock", "/queue", "/wide"
)

// value is the data of all writes.
var value = make([]byte, 100)

// workload is one row of the table. Each caller makes one operation at a time.
type workload struct {
	name              string
	sessions, callers int // the callers are spread over the sessions, and these over the servers
	do                func(ctx context.Context, c *caller) error
}

type caller struct {
	*session
	index    int
	addr     string     // the server that its session is connected to
	sessions []*session // all of the workload's sessions
}

var workloads = []workload{
	{"set, 1 client", 1, 1, setOwn},
	{"set, 64 clients", 64, 64, setOwn},
	{"set, 64 clients with 8 in flight", 64, 512, setOwn},
	{"set, 64 clients, one znode", 64, 64, func(_ context.Context, c *caller) error { return c.set(hotPath, value) }},
	{"create, 1 client", 1, 1, createBelowOwn},
	{"create, 64 clients, own parents", 64, 64, createBelowOwn},
	{"create, 64 clients, one parent", 64, 64, func(_ context.Context, c *caller) error { return c.createBelow(queuePath) }},
	{"half get, half set, 64 threads in one session", 1, 64, getOrSet},
	{"get, 1 client", 1, 1, getAny},
	{"get, 64 clients", 64, 64, getAny},
	{"get, 6 clients with 64 in flight", 6, 384, getAny},
	{"list 1,000 children, 64 clients", 64, 64, listWide},
	{"lock and unlock, 16 clients", 16, 16, lockAndUnlock},
	{"one write to 63 watchers", 64, 1, notifyWatchers},
	{"open and close a session, 16 clients", 16, 16, openAndClose},
}

func ownPath(i int) string { return "/own" + strconv.Itoa(i) }

// createZnodes creates the persistent znodes of all workloads.
func createZnodes(ctx context.Context, e *ensemble) error {
	s, err := openSession(ctx, e.addrs[0])
	if err != nil {
		return err
	}
	paths := []string{hotPath, lockPath, queuePath, widePath}
	for i := range ownZnodes {
		paths = append(paths, ownPath(i))
	}
	parentsErr := concurrently(len(paths), func(i int) error {
		_, err := s.create(paths[i], value, modePersistent)
		return err
	})
	childrenErr := concurrently(wideChildren, func(int) error {
		_, err := s.create(widePath+"/child-", nil, modeSequential)
		return err
	})
	return errors.Join(parentsErr, childrenErr, s.close())
}

// concurrently calls do for 0 to n-1, and returns one of the errors.
func concurrently(n int, do func(i int) error) error {
	errs := make([]error, n)
	var running sync.WaitGroup
	for i := range n {
		running.Go(func() { errs[i] = do(i) })
	}
	running.Wait()
	return cmp.Or(errs...)
}

func setOwn(_ context.Context, c *caller) error { return c.set(ownPath(c.index), value) }
func getAny(_ context.Context, c *caller) error { return c.get(ownPath(rand.IntN(ownZnodes)), false) }

func getOrSet(ctx context.Context, c *caller) error {
	if rand.IntN(2) == 0 {
		return getAny(ctx, c)
	}
	return setOwn(ctx, c)
}

func createBelowOwn(_ context.Context, c *caller) error { return c.createBelow(ownPath(c.index)) }

// createBelow creates an ephemeral znode, so that the tree has the same size before each measurement.
func (c *caller) createBelow(parent string) error {
	_, err := c.create(parent+"/n-", value, modeEphemeralSequential)
	return err
}

func listWide(_ context.Context, c *caller) error {
	_, err := c.children(widePath)
	return err
}

// lockAndUnlock follows ZooKeeper's lock recipe.
func lockAndUnlock(_ context.Context, c *caller) error {
	path, err := c.create(lockPath+"/n-", nil, modeEphemeralSequential)
	if err != nil {
		return err
	}
	return errors.Join(c.awaitFirst(path), c.delete(path))
}

func (c *caller) awaitFirst(path string) error {
	for {
		list, err := c.children(lockPath)
		if err != nil {
			return err
		}

		names := decodeNames(list)
		slices.Sort(names)
		position := slices.Index(names, strings.TrimPrefix(path, lockPath+"/"))
		if position < 0 {
			return fmt.Errorf("%s is missing from the children of its parent", path)
		}
		if position == 0 {
			return nil
		}

		err = c.get(lockPath+"/"+names[position-1], true)
		if err == nil {
			err = c.awaitEvent()
		}
		if err != nil && !errors.Is(err, errNoNode) {
			return err
		}
	}
}

// notifyWatchers sets a watch in all other sessions, writes the znode, and waits for all events.
func notifyWatchers(_ context.Context, c *caller) error {
	watchers := c.sessions[1:]
	if err := concurrently(len(watchers), func(i int) error { return watchers[i].get(hotPath, true) }); err != nil {
		return err
	}
	if err := c.set(hotPath, value); err != nil {
		return err
	}
	for _, s := range watchers {
		if err := s.awaitEvent(); err != nil {
			return err
		}
	}
	return nil
}

func openAndClose(ctx context.Context, c *caller) error {
	s, err := openSession(ctx, c.addr)
	if err != nil {
		return err
	}
	return s.close()
}
