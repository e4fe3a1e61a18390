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
	// config returns the addresses of some nodes, such as client.Config{Endpoints: []string{"127.0.0.1:7400"}}.
	c, err := client.New(config())
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	if _, err := c.Put(ctx, "greeting", []byte("hello")); err != nil {
		log.Fatal(err)
	}
	kv, err := c.Get(ctx, "greeting")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%s\n", kv.Value)
	// Output: hello
}

// New reports mistakes in the configuration before it connects.
func ExampleNew() {
	_, err := client.New(client.Config{})
	fmt.Println(err)
	// Output: client: no endpoints: specify the client address (HOST:PORT) of at least one node
}

// Count, even if others do so at the same time.
func ExampleClient_Increment() {
	c, err := client.New(config())
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	visits, err := c.Increment(context.Background(), "visits", 1)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("visits:", visits)
	// Output: visits: 1
}

// Store a key that expires, and count a user's requests per minute.
func ExampleWithTTL() {
	c, err := client.New(config())
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	ctx := context.Background()

	_, err = c.Put(ctx, "login/17", []byte("alice"), client.WithTTL(30*time.Second))
	if err != nil {
		log.Fatal(err)
	}
	requests, err := c.IncrementWith(ctx, "rate/alice", 1, client.WithTTL(time.Minute))
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("allowed:", requests <= 100)
	// Output: allowed: true
}

// Change a value, unless others have changed it meanwhile. For numbers there is Increment.
func ExampleClient_Put_compareAndSet() {
	c, err := client.New(config())
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	ctx := context.Background()
	for {
		kv, err := c.Get(ctx, "downloads")
		if err != nil && !errors.Is(err, client.ErrNotFound) {
			log.Fatal(err)
		}
		n, _ := strconv.Atoi(string(kv.Value))

		// The revision of a key that does not exist is 0: then it is created.
		_, err = c.Put(ctx, "downloads", []byte(strconv.Itoa(n+1)), client.IfRevision(kv.ModRevision))
		if errors.Is(err, client.ErrConditionFailed) {
			continue
		}
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println("downloads:", n+1)
		return
	}
	// Output: downloads: 1
}

// Find out the outcome of a write if its response did not arrive in time.
func ExampleOutcomeUnknownError_Settle() {
	c, err := client.New(config())
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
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
			fmt.Println("rejected:", settled.Err)
		default:
			fmt.Println("written")
		}
		return
	}
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("written")
	// Output: written
}

// Read all keys with a prefix, in order, however many there are.
func ExampleClient_Range() {
	c, err := client.New(config())
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	mustPut(c, map[string]string{"user/bob": "Bob", "user/alice": "Alice"})
	for kv, err := range c.Range(context.Background(), client.Prefix("user/"), client.KeysOnly()) {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(kv.Key)
	}
	// Output:
	// user/alice
	// user/bob
}

// Return a long range page by page, as a web service does.
func ExampleClient_RangePage() {
	c, err := client.New(config())
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	mustPut(c, map[string]string{"item/1": "pen", "item/2": "ink", "item/3": "paper"})

	token := ""
	for {
		page, err := c.RangePage(context.Background(), client.Prefix("item/"), client.Limit(2), client.PageToken(token))
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(len(page.KVs), "keys")
		token = page.NextToken
		if token == "" {
			return
		}
	}
	// Output:
	// 2 keys
	// 1 keys
}

// Delete all keys with a prefix, and count them.
func ExampleClient_DeletePrefix() {
	c, err := client.New(config())
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	mustPut(c, map[string]string{"session/1": "alice", "session/2": "bob"})
	res, err := c.DeletePrefix(context.Background(), "session/")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(res.Deleted, "keys deleted")
	// Output: 2 keys deleted
}

// Read from any replica, without contacting the leader.
func ExampleStale() {
	c, err := client.New(config())
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	mustPut(c, map[string]string{"banner": "welcome"})
	res, err := c.GetWithInfo(context.Background(), "banner", client.Stale())
	if err != nil {
		log.Fatal(err)
	}
	if res.Found && res.Staleness < time.Minute {
		fmt.Printf("%s\n", res.KV.Value)
	}
	// Output: welcome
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
	c, err := client.New(config())
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	mustPut(c, map[string]string{"{config}/log": "info"})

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

		if update.Revision == 0 {
			continue // more initial keys follow
		}
		fmt.Println("log level:", config["{config}/log"])
		if !update.Initial {
			break
		}
		mustPut(c, map[string]string{"{config}/log": "debug"})
	}
	// Output:
	// log level: info
	// log level: debug
}

// Move money between two accounts, unless one of them has changed meanwhile.
func ExampleClient_Txn() {
	c, err := client.New(config())
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	ctx := context.Background()
	// The common {tag} puts them into one shard.
	const from, to = "account/{bank}/alice", "account/{bank}/bob"
	mustPut(c, map[string]string{from: "100", to: "0"})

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
	// Output: moved: true
}

// Move money between two accounts. If others change one of them meanwhile, the function runs again.
func ExampleClient_Transact() {
	c, err := client.New(config())
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	const from, to = "account/{bank}/alice", "account/{bank}/bob"
	mustPut(c, map[string]string{from: "100", to: "0"})
	errInsufficientFunds := errors.New("insufficient funds")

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
			return errInsufficientFunds // nothing is written
		}
		return errors.Join(tx.Put(from, []byte(strconv.Itoa(a-10))), tx.Put(to, []byte(strconv.Itoa(b+10))))
	})
	if err != nil {
		log.Fatal(err)
	}

	bob, err := c.Get(context.Background(), to)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("bob has %s\n", bob.Value)
	// Output: bob has 10
}

// Announce a service that disappears when its process dies.
func ExampleClient_Grant() {
	c, err := client.New(config())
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
	// Output: announced: false
}

// Write only while a lock is held, even if the process was paused in between.
func ExampleWithFence() {
	c, err := client.New(config())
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
	// Output: reported
}

// Read, decide and write as the leader. A former leader that has not noticed its loss cannot commit.
func ExampleTx_Fence() {
	c, err := client.New(config())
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
	// Output: jobs started: 1
}

// Find out whether the cluster can serve, and what it lacks.
func ExampleAdmin_Health() {
	c, err := client.New(config())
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
	// Output: serving: true
}

// mustPut writes the keys that an example needs.
func mustPut(c *client.Client, values map[string]string) {
	for key, value := range values {
		if _, err := c.Put(context.Background(), key, []byte(value)); err != nil {
			log.Fatal(err)
		}
	}
}
