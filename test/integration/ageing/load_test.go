//go:build ageing

package ageing

import (
	"bufio"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-zookeeper/zk"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/server"
)

const (
	shortTTL = 10 * time.Second
	accounts = 20
	balance  = 100
)

// round is one iteration of a workload. The live data stays constant while most names are new, so that whatever is kept per
// name shows as growth.
type round struct {
	*cluster
	session *concurrency.Session
	cache   *client.Cache
	node    *server.Config
	number  int
	id      string
}

var workloads = map[string]func(round, context.Context) error{
	"put":       round.put,
	"transfer":  round.transfer,
	"client":    round.newClient,
	"lock":      round.lock,
	"queue":     round.queue,
	"watch":     round.watch,
	"http":      round.httpAPI,
	"etcd":      round.etcd,
	"consul":    round.consul,
	"zookeeper": round.zooKeeper,
}

// startLoad runs about one round per second of each workload until ctx is done.
func startLoad(ctx context.Context, t *testing.T, c *cluster, running *sync.WaitGroup) {
	session, err := concurrency.NewSession(c.client, concurrency.TTL(time.Minute))
	noError(t, err)
	t.Cleanup(func() { session.Close(ctx) })
	for i := range accounts {
		_, err := c.client.Put(ctx, account(i), make([]byte, balance))
		noError(t, err)
	}
	cache, err := c.client.NewCache(ctx, "bank/")
	noError(t, err)

	for name, run := range workloads {
		running.Go(func() {
			for i := 0; notify.Pause(ctx, time.Second) == nil; i++ {
				roundCtx, cancel := context.WithTimeout(ctx, waitTimeout)
				err := run(round{c, session, cache, &c.nodes[i%len(c.nodes)], i, fmt.Sprintf("%s-%08d", name, i)}, roundCtx)
				cancel()
				if err != nil && ctx.Err() == nil {
					t.Errorf("round %d of %s: %v", i, name, err)
					return
				}
			}
		})
	}
}

func expect[T comparable](got, want T) error {
	if got != want {
		return fmt.Errorf("got %v, want %v", got, want)
	}
	return nil
}

func (r round) put(ctx context.Context) error {
	for i := range 10 {
		if _, err := r.client.Put(ctx, fmt.Sprint("ttl/", r.id, "/", i), nil, client.WithTTL(shortTTL)); err != nil {
			return err
		}
	}

	key, value := fmt.Sprint("config/", r.number%20), strings.Repeat(r.id, 1000)
	if _, err := r.client.Put(ctx, key, []byte(value)); err != nil {
		return err
	}
	kv, err := r.client.Get(ctx, key)
	if err != nil {
		return err
	}
	return expect(string(kv.Value), value)
}

func account(i int) string { return fmt.Sprint("bank/", i%accounts) }

// transfer moves one byte to the next account, and checks the total in the cache.
func (r round) transfer(ctx context.Context) error {
	_, err := r.client.Transact(ctx, func(tx *client.Tx) error {
		from, fromErr := tx.Get(account(r.number))
		to, toErr := tx.Get(account(r.number + 1))
		if err := errors.Join(fromErr, toErr); err != nil {
			return err
		}
		return errors.Join(tx.Put(from.Key, from.Value[1:]), tx.Put(to.Key, make([]byte, len(to.Value)+1)))
	})
	if err := errors.Join(err, r.cache.Sync(ctx)); err != nil {
		return err
	}

	total := 0
	for kv := range r.cache.Range("") {
		total += len(kv.Value)
	}
	return expect(total, accounts*balance)
}

// newClient abandons every other lease.
func (r round) newClient(ctx context.Context) error {
	c, err := client.New(client.Config{Endpoints: r.endpoints})
	if err != nil {
		return err
	}
	defer c.Close()

	lease, err := c.Grant(ctx, shortTTL)
	if err != nil {
		return err
	}
	if _, err := c.Put(ctx, r.id, nil, client.WithLease(lease)); err != nil || r.number%2 == 0 {
		return err
	}
	return c.Revoke(ctx, lease)
}

func (r round) lock(ctx context.Context) error {
	write := func(ctx context.Context, token uint64) error {
		_, err := r.client.Put(ctx, "fenced", nil, client.WithFence(r.id, token))
		return err
	}
	return errors.Join(r.session.Mutex(r.id).Do(ctx, write), r.session.Mutex(r.id, concurrency.Reentrant("")).Do(ctx, write))
}

func (r round) queue(ctx context.Context) error {
	for _, name := range []string{"work", r.id} {
		q := r.session.Queue(name)
		if err := q.Push(ctx, []byte(r.id)); err != nil {
			return err
		}
		m, err := q.Pop(ctx)
		if err != nil {
			return err
		}
		if err := errors.Join(expect(string(m.Value), r.id), q.Ack(ctx, m.ID)); err != nil {
			return err
		}
	}
	return nil
}

func (r round) watch(ctx context.Context) error {
	for update, err := range r.client.Watch(ctx, client.Prefix(r.id), client.Initial()) {
		if err != nil {
			return err
		}
		if len(update.Events) > 0 {
			return expect(update.Events[0].KV.Key, r.id)
		}
		if _, err := r.client.Put(ctx, r.id, nil, client.WithTTL(shortTTL)); err != nil {
			return err
		}
	}
	return errors.New("the watch has ended without an event")
}

func (r round) httpAPI(ctx context.Context) error {
	api := requests{ctx: ctx, addr: r.node.ListenHTTP}
	api.open(http.MethodGet, "/v1/watch?key="+r.id, "").Close()
	api.send(http.MethodPost, "/v1/locks/"+r.id+"?ttl=5s", "")

	api.idempotencyKey = r.id
	first := api.send(http.MethodPost, "/v1/keys/visits?add=1", "")
	again := api.send(http.MethodPost, "/v1/keys/visits?add=1", "")
	return errors.Join(api.err, expect(again, first))
}

func (r round) etcd(ctx context.Context) error {
	api, key := requests{ctx: ctx, addr: r.node.ListenEtcd}, base64.StdEncoding.EncodeToString([]byte(r.id))
	watch := api.open(http.MethodPost, "/v3/watch", fmt.Sprintf(`{"create_request":{"key":%q}}`, key))
	defer watch.Close()
	lines := bufio.NewScanner(watch)
	lines.Scan() // the watch is created

	lease := api.create(http.MethodPost, "/v3/lease/grant", `{"TTL":10}`)
	api.send(http.MethodPost, "/v3/kv/put", fmt.Sprintf(`{"key":%q,"lease":%q}`, key, lease))
	if api.err != nil {
		return api.err
	}
	if !lines.Scan() || !strings.Contains(lines.Text(), key) {
		return errors.Join(lines.Err(), fmt.Errorf("the watch sent %q, want an event for %s", lines.Text(), key))
	}
	return nil
}

func (r round) consul(ctx context.Context) error {
	api := requests{ctx: ctx, addr: r.node.ListenConsul}
	session := api.create(http.MethodPut, "/v1/session/create", `{"TTL":"10s","Behavior":"delete"}`)
	acquired := api.send(http.MethodPut, "/v1/kv/"+r.id+"?acquire="+session, "x")
	api.send(http.MethodGet, "/v1/kv/"+r.id+"?index=1&wait=10ms", "")
	api.send(http.MethodPut, "/v1/agent/service/register", fmt.Sprintf(`{"Name":%q,"Check":{"TTL":"30s"}}`, r.id))
	api.send(http.MethodGet, "/v1/health/service/"+r.id, "")
	api.send(http.MethodPut, "/v1/agent/service/deregister/"+r.id, "")
	return errors.Join(api.err, expect(acquired, "true"))
}

func (r round) zooKeeper(context.Context) error {
	conn, _, err := zk.Connect([]string{r.node.ListenZooKeeper}, shortTTL, zk.WithLogger(log.New(io.Discard, "", 0)))
	if err != nil {
		return err
	}
	defer conn.Close()

	if _, err := conn.Create("/"+r.id, nil, zk.FlagEphemeral|zk.FlagSequence, zk.WorldACL(zk.PermAll)); err != nil {
		return err
	}
	exists, _, _, err := conn.ExistsW("/never-" + r.id)
	return errors.Join(err, expect(exists, false))
}

// requests sends HTTP requests to one address, and collects their errors.
type requests struct {
	ctx            context.Context
	addr           string
	idempotencyKey string
	err            error
}

func (r *requests) note(err error) { r.err = errors.Join(r.err, err) }

// open returns the body of the response, which is empty after an error.
func (r *requests) open(method, path, body string) io.ReadCloser {
	req, err := http.NewRequestWithContext(r.ctx, method, "http://"+r.addr+path, strings.NewReader(body))
	if err != nil {
		r.note(err)
		return http.NoBody
	}
	if r.idempotencyKey != "" {
		req.Header.Set("Idempotency-Key", r.idempotencyKey)
	}

	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		r.note(err)
		return http.NoBody
	}
	if resp.StatusCode != http.StatusOK {
		defer resp.Body.Close()
		text, _ := io.ReadAll(resp.Body)
		r.note(fmt.Errorf("%s %s: %s: %s", method, path, resp.Status, text))
		return http.NoBody
	}
	return resp.Body
}

func (r *requests) send(method, path, body string) string {
	response := r.open(method, path, body)
	defer response.Close()
	text, err := io.ReadAll(response)
	r.note(err)
	return strings.TrimSpace(string(text))
}

// create returns the ID in the response.
func (r *requests) create(method, path, body string) string {
	var created struct{ ID string }
	r.note(json.Unmarshal([]byte(r.send(method, path, body)), &created))
	return created.ID
}
