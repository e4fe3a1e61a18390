package apis

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"time"
)

// consulInstance is an element of the response to a health query.
type consulInstance struct {
	Service struct {
		ID          string
		Tags        []string
		ModifyIndex uint64
	}
	Checks []struct{ ServiceID, Status string }
}

// consulCatalog is a keyStore whose keys are the services of an external host, and whose values are their tags.
type consulCatalog struct {
	*round
	consulQuery
	hostExists atomic.Bool
}

func playConsulCatalog(ctx context.Context, r *round) error {
	query := func(ctx context.Context, params string) (s snapshot, err error) {
		var instances []consulInstance
		s.revision, err = r.callConsul(ctx, http.MethodGet, "health/service/"+r.name+"?passing"+params, nil, &instances)
		for _, in := range instances {
			err = worstError(err, s.set("", in.Service.ID, strings.Join(in.Service.Tags, ","), in.Service.ModifyIndex))
		}
		return s, err
	}
	return playKeys(ctx, r, &consulCatalog{round: r, consulQuery: query})
}

func (c *consulCatalog) apply(ctx context.Context, w keyWrite) error {
	if w.deletesAll() {
		c.hostExists.Store(false)
		err := c.putConsul(ctx, "catalog/deregister", object{"Node": c.name}, nil)
		if errors.Is(err, errUnknown) {
			return errAbandonRound
		}
		return err
	}
	isPlain := len(w.keys) == 1 && !w.conditional
	if isPlain && w.value == "" {
		return c.putConsul(ctx, "catalog/deregister", object{"Node": c.name, "ServiceID": fmt.Sprint(w.keys[0])}, nil)
	}

	var ops []object
	host := object{"Node": c.name, "Address": "host.invalid"}
	if !c.hostExists.Load() {
		ops = append(ops, object{"Node": object{"Verb": "set", "Node": host}})
	}
	var service object
	for n, key := range w.keys {
		service = object{"ID": fmt.Sprint(key), "Service": c.name, "Tags": []string{w.value}, "ModifyIndex": w.expectedRevision}
		ops = append(ops, object{"Service": object{"Verb": consulVerb(w, n), "Node": c.name, "Service": service}})
	}

	var err error
	if isPlain {
		host["Service"] = service
		err = c.putConsul(ctx, "catalog/register", host, nil)
	} else {
		err = c.putConsul(ctx, "txn", ops, nil)
	}
	if err == nil {
		c.hostExists.Store(true)
	}
	return err
}

const (
	// deregisterAfter is the shortest time after which Consul removes a critical service.
	deregisterAfter = time.Minute
	healthSteps     = 30
	healthPause     = 6 * time.Second
)

// healthRound checks a service with a TTL check. It is registered for deregisterAfter since its last registration or
// passing heartbeat, and has the status of its last heartbeat until that expires.
type healthRound struct {
	*round
	existsUntil time.Time
	statusUntil time.Time
	status      string
	// uncertain has the statuses of heartbeats that may execute at any time.
	uncertain map[string]bool
}

func playConsulHealth(ctx context.Context, r *round) error {
	h := &healthRound{round: r, uncertain: make(map[string]bool)}
	// Each round omits some statuses, so that some services stay critical for long.
	statuses := []string{"critical", "passing", "warning"}[:r.rng.IntN(4)]

	var err error
	for err == nil && r.nextStep(ctx, healthSteps) {
		if len(statuses) == 0 || h.existsUntil.IsZero() || r.oneIn(3) {
			err = h.register(ctx)
		} else {
			err = h.heartbeat(ctx, statuses[r.rng.IntN(len(statuses))])
		}
		if !r.isLast {
			r.pause(ctx, healthPause)
		}
		err = worstError(ignore(err, errRejected, errUnknown), h.check(ctx))
	}

	return worstError(err, r.retry(ctx, "clean up", func(ctx context.Context) error {
		return ignore(r.putConsul(ctx, "agent/service/deregister/"+r.name, nil, nil), errNotFound)
	}))
}

func (h *healthRound) register(ctx context.Context) error {
	sent := time.Now()
	service := object{"Name": h.name, "Check": object{"TTL": sessionTTL.String(), "DeregisterCriticalServiceAfter": deregisterAfter.String()}}
	err := h.write(ctx, "register", func(ctx context.Context) error { return h.putConsul(ctx, "agent/service/register", service, nil) })
	if err == nil {
		h.existsUntil = sent.Add(deregisterAfter)
	}
	return err
}

func (h *healthRound) heartbeat(ctx context.Context, status string) error {
	sent := time.Now()
	err := h.write(ctx, "report "+status, func(ctx context.Context) error {
		return h.putConsul(ctx, "agent/check/update/service:"+h.name, object{"Status": status}, nil)
	})
	switch {
	case errors.Is(err, errNotFound):
		return h.checkRemoval()
	case errors.Is(err, errUnknown):
		h.uncertain[status] = true
	case err == nil:
		h.status = status
		h.statusUntil = sent.Add(sessionTTL)
		if status != "critical" {
			h.existsUntil = sent.Add(deregisterAfter)
		}
	}
	return err
}

func (h *healthRound) checkRemoval() error {
	if left := time.Until(h.existsUntil); left > 0 {
		return fmt.Errorf("the service was removed %v too early", left)
	}
	return nil
}

func (h *healthRound) check(ctx context.Context) error {
	instances, err := fetch(ctx, h.round, "read health", func(ctx context.Context) (instances []consulInstance, err error) {
		_, err = h.callConsul(ctx, http.MethodGet, "health/service/"+h.name, nil, &instances)
		return instances, err
	})
	if err != nil {
		return err
	}
	if len(instances) == 0 {
		return h.checkRemoval()
	}

	for _, check := range instances[0].Checks {
		hasExpired := check.Status == "critical" && !time.Now().Before(h.statusUntil)
		if check.ServiceID == h.name && (check.Status == h.status || hasExpired || h.uncertain[check.Status]) {
			return nil
		}
	}
	return fmt.Errorf("got %+v, want the status %q", instances, h.status)
}
