package client_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"strconv"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

func Example() {
	c, err := client.New(client.Config{Endpoints: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()

	if _, err := c.Put(ctx, "greeting", []byte("hello")); err != nil {
		log.Fatal(err)
	}
	kv, err := c.Get(ctx, "greeting")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%s at revision %d\n", kv.Value, kv.ModRevision)
}

// New reports mistakes in the configuration before it connects.
func ExampleNew() {
	_, err := client.New(client.Config{})
	fmt.Println(err)
	// Output: client: no endpoints: specify the client address (HOST:PORT) of at least one node
}

// Count, even if others do so at the same time.
func ExampleClient_Increment() {
	c, err := client.New(client.Config{Endpoints: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	visits, err := c.Increment(context.Background(), "visits", 1)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("visits:", visits)
}

// Change a value, unless others have changed it meanwhile. For numbers there is Increment.
func ExampleClient_Put_compareAndSet() {
	c, err := client.New(client.Config{Endpoints: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	ctx := context.Background()
	for {
		kv, err := c.Get(ctx, "visits")
		if err != nil && !errors.Is(err, client.ErrNotFound) {
			log.Fatal(err)
		}
		n, _ := strconv.Atoi(string(kv.Value))
		// The revision of a key that does not exist is 0: then it is created.
		_, err = c.Put(ctx, "visits", []byte(strconv.Itoa(n+1)), client.IfRevision(kv.ModRevision))
		if errors.Is(err, client.ErrConditionFailed) {
			continue
		}
		if err != nil {
			log.Fatal(err)
		}
		return
	}
}

// Find out the outcome of a write if its answer did not arrive in time.
func ExampleOutcomeUnknownError_Settle() {
	c, err := client.New(client.Config{Endpoints: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 100*time.Millisecond)
	defer cancel()
	_, err = c.Put(ctx, "order/17", []byte("paid"), client.CreateOnly())

	var unknown *client.OutcomeUnknownError
	if errors.As(err, &unknown) {
		settled, err := unknown.Settle(context.Background())
		switch {
		case err != nil:
			log.Fatal(err) // the outcome is still unknown: try again later
		case !settled.Executed:
			fmt.Println("not written, and never will be")
		case settled.Err != nil:
			fmt.Println("refused:", settled.Err)
		default:
			fmt.Println("written at revision", settled.Revision)
		}
	}
}

// Read all keys with a prefix, in order, however many there are.
func ExampleClient_Range() {
	c, err := client.New(client.Config{Endpoints: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	for kv, err := range c.Range(context.Background(), client.Prefix("order/"), client.KeysOnly()) {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(kv.Key)
	}
}

// Return a long range page by page, as a web service does.
func ExampleClient_RangePage() {
	c, err := client.New(client.Config{Endpoints: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	token := ""
	for {
		page, err := c.RangePage(context.Background(), client.Prefix("order/"), client.Limit(100), client.PageToken(token))
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(len(page.KVs), "keys")
		token = page.NextToken
		if token == "" {
			return
		}
	}
}

// Delete all keys with a prefix, and count them.
func ExampleClient_DeletePrefix() {
	c, err := client.New(client.Config{Endpoints: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	res, err := c.DeletePrefix(context.Background(), "session/")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(res.Deleted, "keys deleted")
}

// Read from any replica, without asking the leader.
func ExampleStale() {
	c, err := client.New(client.Config{Endpoints: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	res, err := c.GetWithInfo(context.Background(), "greeting", client.Stale())
	if err != nil {
		log.Fatal(err)
	}
	if res.Found {
		fmt.Printf("%s, at most %s old\n", res.KV.Value, res.Staleness)
	}
}

// The error of a failed condition has the current revision of the key.
func ExampleConditionError() {
	err := error(&client.Error{Op: "put", Key: "k", Err: &client.ConditionError{Revision: 42}})
	var cond *client.ConditionError
	if errors.As(err, &cond) {
		fmt.Println(errors.Is(err, client.ErrConditionFailed), cond.Revision)
	}
	fmt.Println(err)
	// Output:
	// true 42
	// put "k": condition not met: the key is at revision 42
}

// Keep a copy of a configuration: read the current keys, and then each change. The tag keeps them on one shard.
func ExampleClient_Watch() {
	c, err := client.New(client.Config{Endpoints: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	config := make(map[string]string)
	for update, err := range c.Watch(context.Background(), client.Prefix("{config}/"), client.Initial()) {
		if err != nil {
			log.Fatal(err)
		}
		for _, e := range update.Events {
			if e.Deleted {
				delete(config, e.KV.Key)
			} else {
				config[e.KV.Key] = string(e.KV.Value)
			}
		}
		fmt.Println(len(config), "settings as of", update.Revision)
	}
}

// Move money between two accounts, unless one of them has changed meanwhile.
func ExampleClient_Txn() {
	c, err := client.New(client.Config{Endpoints: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	ctx := context.Background()
	// The common {tag} puts them into one shard.
	const from, to = "account/{bank}/alice", "account/{bank}/bob"
	accounts, err := c.GetMany(ctx, []string{from, to})
	if err != nil {
		log.Fatal(err)
	}
	balance := func(key string) int {
		n, _ := strconv.Atoi(string(accounts.KVs[key].Value))
		return n
	}
	res, err := c.Txn(ctx, client.Txn{
		If: []client.Compare{
			client.IfModRevision(from, client.Equal, accounts.KVs[from].ModRevision),
			client.IfModRevision(to, client.Equal, accounts.KVs[to].ModRevision),
		},
		Then: []client.Op{
			client.OpPut(from, []byte(strconv.Itoa(balance(from)-10))),
			client.OpPut(to, []byte(strconv.Itoa(balance(to)+10))),
		},
	})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("moved:", res.Succeeded)
}

// Move money between two accounts. If others change one of them meanwhile, the function runs again.
func ExampleClient_Transact() {
	c, err := client.New(client.Config{Endpoints: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	const from, to = "account/{bank}/alice", "account/{bank}/bob"
	errTooLittle := errors.New("there is too little on the account")
	_, err = c.Transact(context.Background(), func(tx *client.Tx) error {
		balance := func(key string) (int, error) {
			kv, err := tx.Get(key)
			if errors.Is(err, client.ErrNotFound) {
				return 0, nil
			}
			n, _ := strconv.Atoi(string(kv.Value))
			return n, err
		}
		a, err := balance(from)
		if err != nil {
			return err
		}
		b, err := balance(to)
		if err != nil {
			return err
		}
		if a < 10 {
			return errTooLittle // nothing is written
		}
		return errors.Join(tx.Put(from, []byte(strconv.Itoa(a-10))), tx.Put(to, []byte(strconv.Itoa(b+10))))
	})
	if errors.Is(err, errTooLittle) {
		fmt.Println(err)
	} else if err != nil {
		log.Fatal(err)
	}
}

// Announce a service that disappears when its process dies.
func ExampleClient_Grant() {
	c, err := client.New(client.Config{Endpoints: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	ctx := context.Background()
	lease, err := c.Grant(ctx, 10*time.Second)
	if err != nil {
		log.Fatal(err)
	}
	if _, err := c.Put(ctx, "services/{web}/1", []byte("10.0.0.1:80"), client.WithLease(lease)); err != nil {
		log.Fatal(err)
	}
	// Renew the lease several times within its TTL, for as long as the service runs.
	if _, err := c.KeepAlive(ctx, lease); err != nil {
		log.Fatal(err)
	}
	// The end of the lease deletes the key.
	if err := c.Revoke(ctx, lease); err != nil {
		log.Fatal(err)
	}
	_, err = c.Get(ctx, "services/{web}/1")
	fmt.Println("announced:", !errors.Is(err, client.ErrNotFound))
}

// Write only while a lock is held, even if the process was paused in between.
func ExampleWithFence() {
	c, err := client.New(client.Config{Endpoints: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	session, err := concurrency.NewSession(c)
	if err != nil {
		log.Fatal(err)
	}
	defer session.Close(context.Background())
	err = session.Mutex("report").Do(context.Background(), func(ctx context.Context, token uint64) error {
		_, err := c.Put(ctx, "report/today", []byte("done"), client.WithFence("report", token))
		return err
	})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("reported")
}

// Read, decide and write as the leader. A former leader that has not noticed its loss cannot commit.
func ExampleTx_Fence() {
	c, err := client.New(client.Config{Endpoints: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	session, err := concurrency.NewSession(c)
	if err != nil {
		log.Fatal(err)
	}
	defer session.Close(context.Background())
	if _, err := c.Put(context.Background(), "pending/1", []byte("resize")); err != nil {
		log.Fatal(err)
	}
	err = session.Election("scheduler").Lead(context.Background(), nil, func(ctx context.Context, token uint64) error {
		_, err := c.Transact(ctx, func(tx *client.Tx) error {
			job, err := tx.Get("pending/1")
			if err != nil {
				return err
			}
			return errors.Join(tx.Fence("scheduler", token), tx.Delete(job.Key), tx.Put("running/1", job.Value))
		})
		if err != nil {
			return err
		}
		started, err := c.IncrementFenced(ctx, "started", 1, client.Fence{Lock: "scheduler", Token: token})
		if err != nil {
			return err
		}
		fmt.Println("jobs started:", started)
		return nil
	})
	if errors.Is(err, client.ErrFenced) {
		fmt.Println("another process is the leader now")
	} else if err != nil {
		log.Fatal(err)
	}
}

// Find out whether the cluster can serve, and what it lacks.
func ExampleClient_Health() {
	c, err := client.New(client.Config{Endpoints: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	health, err := c.Admin().Health(context.Background())
	if err != nil {
		log.Fatal(err)
	}
	for _, problem := range health.Problems {
		fmt.Println(problem)
	}
	fmt.Println("serving:", health.Serving)
}
