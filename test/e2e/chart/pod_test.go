//go:build deploy

package chart

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
)

const (
	imageUser          = 65532
	restartDelay       = 5 * time.Second
	probeInterval      = 2 * time.Second
	volumeSyncInterval = 20 * time.Second
)

// pod does the kubelet's work for one pod. It has a network namespace, a new IP, and a root like the image's.
// Liveness probes and resource limits are not enforced.
type pod struct {
	podObject
	plane      *controlPlane
	dir, netns string
	ip         netip.Addr
	log        *os.File
	volumes    map[string]string // directories by volume name

	ctx         context.Context // canceled when the pod is deleted
	markDeleted func()

	hasNetwork, ready atomic.Bool
	running           atomic.Bool // a container has started, and has not exited or been signaled
	starts            atomic.Int32
}

func startPod(plane *controlPlane, object podObject, number int) *pod {
	p := &pod{
		podObject: object,
		plane:     plane,
		dir:       filepath.Join(plane.dir, object.Metadata.UID),
		netns:     fmt.Sprint("pod", number),
		ip:        netip.AddrFrom4([4]byte{10, 77, byte(1 + number/256), byte(number)}),
		volumes:   map[string]string{},
	}
	p.ctx, p.markDeleted = context.WithCancel(context.Background())

	var err error
	p.log, err = os.Create(fmt.Sprintf("%s/%s.%s.%d.log", plane.dir, p.Metadata.Namespace, p.Metadata.Name, number))
	if err != nil {
		panic(err)
	}
	go func() {
		err := p.run()
		p.report(err)
		if err != nil {
			p.setStatus("Failed", false)
		} else {
			p.setStatus("Succeeded", false)
		}

		<-p.ctx.Done()
		options := fmt.Sprintf(`{"gracePeriodSeconds": 0, "preconditions": {"uid": %q}}`, p.Metadata.UID)
		p.report(p.request(http.MethodDelete, "pods/"+p.Metadata.Name, options, nil))
	}()
	return p
}

func (p *pod) host() string { return "host-" + p.Metadata.Name }

func (p *pod) request(method, path, body string, result any) error {
	return p.plane.request(method, "namespaces/"+p.Metadata.Namespace+"/"+path, body, result)
}

func (p *pod) report(err error) {
	if err != nil && !errors.Is(err, context.Canceled) {
		fmt.Fprintln(p.log, time.Now().Format(time.TimeOnly), "pod runner:", err)
	}
}

func (p *pod) setStatus(phase string, ready bool) {
	p.ready.Store(ready)
	condition := "False"
	if ready {
		condition = "True"
	}
	const patch = `{"metadata": {"uid": %q}, "status": {"phase": %q, "conditions": [{"type": "Ready", "status": %q, "lastTransitionTime": %q}]}}`
	body := fmt.Sprintf(patch, p.Metadata.UID, phase, condition, time.Now().Format(time.RFC3339))
	p.report(p.request(http.MethodPatch, "pods/"+p.Metadata.Name+"/status", body, nil))
}

// retry repeats a step until it succeeds or the pod is deleted.
func (p *pod) retry(step func() error) error {
	for p.ctx.Err() == nil {
		err := step()
		if err == nil {
			return nil
		}
		p.report(err)
		notify.Pause(p.ctx, restartDelay)
	}
	return p.ctx.Err()
}

func (p *pod) schedule() error {
	p.plane.mu.Lock()
	isNode := p.Spec.Hostname != ""
	held := p.plane.held[p.Metadata.Namespace+"/"+p.Metadata.Name] || (isNode && p.plane.held[p.Metadata.Namespace+"/"+allNodes])
	p.plane.mu.Unlock()
	if held {
		return errors.New("no host")
	}

	binding := fmt.Sprintf(`{"metadata": {"name": %q, "uid": %q}, "target": {"name": %q}}`, p.Metadata.Name, p.Metadata.UID, p.host())
	return p.request(http.MethodPost, "pods/"+p.Metadata.Name+"/binding", binding, nil)
}

func (p *pod) run() error {
	if err := errors.Join(p.retry(p.schedule), p.retry(p.syncVolumes)); err != nil {
		return err
	}

	err := shell(`ip netns add $1; ip link add $1 up master pods type veth peer eth0 netns $1
		ip -n $1 addr add $2/16 dev eth0; ip -n $1 link set eth0 up; ip -n $1 link set lo up`, p.netns, p.ip.String())
	if err != nil {
		return err
	}
	p.hasNetwork.Store(true)
	defer func() {
		p.hasNetwork.Store(false)
		p.report(shell("ip link del $1; ip netns del $1", p.netns))
	}()

	for i, c := range append(slices.Clone(p.Spec.InitContainers), p.Spec.Containers[0]) {
		if err := p.createRoot(c); err != nil {
			return err
		}
		switch {
		case p.Spec.RestartPolicy == "Never":
			err = p.runContainer(c)
		case p.Spec.RestartPolicy == "Always" && i == len(p.Spec.InitContainers):
			err = p.retry(func() error { return cmp.Or(p.runContainer(c), errors.New("exit status 0")) })
		default:
			err = p.retry(func() error { return p.runContainer(c) })
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (p *pod) createRoot(c container) error {
	bin := os.Getenv(binEnv)
	switch _, tag, _ := strings.Cut(c.Image, ":"); tag {
	case oldTag:
		bin = os.Getenv(oldBinEnv)
	case releasedTag:
		bin = os.Getenv(releasedBinEnv)
	}

	root := filepath.Join(p.dir, c.Name)
	err := shell(`mkdir -p "$1"; cd "$1"; mkdir -p usr/local/bin dev etc proc tmp; touch dev/null
		mount --bind -r "$2" usr/local/bin; mount -t proc proc proc; mount --bind /dev/null dev/null
		printf 'nameserver %s\nsearch %s.svc.cluster.local svc.cluster.local cluster.local\noptions ndots:5\n' $3 $4 >etc/resolv.conf
		echo 127.0.0.1 localhost >etc/hosts`, root, bin, bridgeIP, p.Metadata.Namespace)
	for _, mount := range c.VolumeMounts {
		if strings.HasPrefix(mount.Name, serviceAccountVolume) {
			continue
		}
		mode := "rw"
		if mount.ReadOnly {
			mode = "ro"
		}
		err = errors.Join(err, shell(`mkdir -p "$2"; mount --bind -o $3 "$1" "$2"`, p.volumes[mount.Name], root+mount.MountPath, mode))
	}
	return errors.Join(err, p.mountServiceAccount(root))
}

// mountServiceAccount gives a container the credentials of its service account, unless the pod opts out.
func (p *pod) mountServiceAccount(root string) error {
	if automount := p.Spec.AutomountServiceAccountToken; automount != nil && !*automount {
		return nil
	}
	var response struct{ Status struct{ Token string } }
	if err := p.request(http.MethodPost, "serviceaccounts/"+p.Spec.ServiceAccountName+"/token", "{}", &response); err != nil {
		return err
	}
	return shell(`mkdir -p "$1"; cd "$1"; install -m 644 "$2" ca.crt; printf %s "$3" >namespace; printf %s "$4" >token`,
		root+"/var/run/secrets/kubernetes.io/serviceaccount", p.plane.dir+"/api/apiserver.crt", p.Metadata.Namespace, response.Status.Token)
}

// command returns a command that runs inside a container.
func (p *pod) command(ctx context.Context, c container, env map[string]string, args []string) *exec.Cmd {
	security := p.Spec.SecurityContext
	user := cmp.Or(security.RunAsUser, imageUser)
	cmd := exec.CommandContext(ctx, "nsenter", "--net=/run/netns/"+p.netns, "/usr/sbin/chroot",
		fmt.Sprintf("--userspec=+%d:+%d", user, security.RunAsGroup), fmt.Sprint("--groups=+", cmp.Or(security.FSGroup, user)),
		filepath.Join(p.dir, c.Name))
	cmd.Args = append(cmd.Args, args...)
	for name, value := range env {
		cmd.Env = append(cmd.Env, name+"="+value)
	}
	cmd.Stdout = p.log
	cmd.Stderr = p.log
	return cmd
}

// runContainer runs a container until it exits, or stops it gracefully when the pod is deleted.
func (p *pod) runContainer(c container) error {
	env, err := p.environment(c)
	if err != nil {
		return err
	}
	var args []string
	if c.Command == nil {
		args = []string{"kvd"}
	}
	for _, arg := range slices.Concat(c.Command, c.Args) {
		args = append(args, expand(arg, env))
	}

	ctx, kill := context.WithCancel(context.Background())
	defer kill()
	cmd := p.command(ctx, c, env, args)
	if err := cmd.Start(); err != nil {
		return err
	}
	p.starts.Add(1)
	p.running.Store(true)

	exited := make(chan error, 1)
	go func() {
		err := cmd.Wait()
		p.running.Store(false)
		kill()
		exited <- err
	}()
	p.setStatus("Running", c.ReadinessProbe == nil)
	defer p.setStatus("Running", false)

	probes, syncs := time.Tick(probeInterval), time.Tick(volumeSyncInterval)
	for {
		select {
		case err := <-exited:
			return err
		case <-syncs:
			p.report(p.syncVolumes())
		case <-probes:
			if ready := p.probe(c); ready != p.ready.Load() {
				p.setStatus("Running", ready)
			}

		case <-p.ctx.Done():
			time.AfterFunc(time.Duration(p.Spec.TerminationGracePeriodSeconds)*time.Second, kill)
			// The kubelet does not expand variables in a hook.
			if hook := c.Lifecycle.PreStop.Exec.Command; hook != nil {
				p.report(p.command(ctx, c, env, hook).Run())
			}
			p.running.Store(false)
			cmd.Process.Signal(syscall.SIGTERM)
			return <-exited
		}
	}
}

func (p *pod) probe(c container) bool {
	if c.ReadinessProbe == nil {
		return true
	}
	prober := http.Client{Timeout: 5 * time.Second}
	resp, err := prober.Get("http://" + netip.AddrPortFrom(p.ip, 7402).String() + c.ReadinessProbe.HTTPGet.Path)
	if err != nil {
		return false
	}
	defer resp.Body.Close()
	return resp.StatusCode == http.StatusOK
}
