//go:build deploy

package chart

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
)

// serviceAccountVolume is the prefix of the volume that the API server adds to a pod. mountServiceAccount replaces it.
const serviceAccountVolume = "kube-api-access-"

// These types have the fields of the Kubernetes API that the test implements.

type metadata struct {
	Name, Namespace, UID, DeletionTimestamp string
	Labels                                  map[string]string
}

type podObject struct {
	Metadata metadata
	Spec     struct {
		Hostname, RestartPolicy       string
		ServiceAccountName            string
		AutomountServiceAccountToken  *bool
		TerminationGracePeriodSeconds int
		SecurityContext               struct{ RunAsUser, RunAsGroup, FSGroup int }
		InitContainers, Containers    []container
		Volumes                       []volume
	}
}

type container struct {
	Name, Image   string
	Command, Args []string
	EnvFrom       []struct{ SecretRef, ConfigMapRef *reference }
	Env           []struct {
		Name, Value string
		ValueFrom   struct {
			FieldRef                      struct{ FieldPath string }
			SecretKeyRef, ConfigMapKeyRef *reference
		}
	}
	VolumeMounts []struct {
		Name, MountPath string
		ReadOnly        bool
	}
	ReadinessProbe *struct{ HTTPGet struct{ Path string } }
	Lifecycle      struct {
		PreStop struct{ Exec struct{ Command []string } }
	}
}

type volume struct {
	fileSource
	Name                  string
	PersistentVolumeClaim *struct{ ClaimName string }
	Projected             struct {
		DefaultMode os.FileMode
		Sources     []fileSource
	}
}

type fileSource struct{ Secret, ConfigMap *reference }

type reference struct {
	Name, SecretName, Key string
	Optional              bool
	DefaultMode           os.FileMode
	Items                 []struct{ Key, Path string }
}

// read returns the entries of a Secret or ConfigMap that a reference selects.
func (p *pod) read(source fileSource) (map[string]string, error) {
	ref := cmp.Or(source.Secret, source.ConfigMap)
	if ref == nil {
		return nil, nil
	}

	var secret struct{ Data map[string][]byte }
	object := struct{ Data map[string]string }{map[string]string{}}
	var err error
	if source.Secret != nil {
		err = p.request(http.MethodGet, "secrets/"+ref.Name+ref.SecretName, "", &secret)
	} else {
		err = p.request(http.MethodGet, "configmaps/"+ref.Name, "", &object)
	}
	if err != nil && (!ref.Optional || !errors.Is(err, errNotFound)) {
		return nil, err
	}
	for key, value := range secret.Data {
		object.Data[key] = string(value)
	}

	items := ref.Items
	if ref.Key != "" {
		items = []struct{ Key, Path string }{{ref.Key, ref.Key}}
	}
	if items == nil {
		return object.Data, nil
	}
	selected := map[string]string{}
	for _, item := range items {
		if value, ok := object.Data[item.Key]; ok {
			selected[item.Path] = value
		} else if !ref.Optional {
			return nil, fmt.Errorf("%s has no key %s", ref.Name, item.Key)
		}
	}
	return selected, nil
}

// syncVolumes creates or refreshes the pod's volumes, and records their directories.
func (p *pod) syncVolumes() error {
	for _, v := range p.Spec.Volumes {
		if strings.HasPrefix(v.Name, serviceAccountVolume) {
			continue
		}
		dir := filepath.Join(p.dir, "volume-"+v.Name)
		if v.PersistentVolumeClaim != nil {
			var claim struct{ Metadata metadata }
			if err := p.request(http.MethodGet, "persistentvolumeclaims/"+v.PersistentVolumeClaim.ClaimName, "", &claim); err != nil {
				return err
			}
			dir = filepath.Join(p.plane.dir, claim.Metadata.UID)
		}
		if p.volumes[v.Name] == "" {
			if err := errors.Join(os.MkdirAll(dir, 0o777), os.Chmod(dir, 0o777)); err != nil {
				return err
			}
			p.volumes[v.Name] = dir
		}

		// Later sources override earlier ones.
		files := map[string]string{}
		for _, source := range append([]fileSource{v.fileSource}, v.Projected.Sources...) {
			entries, err := p.read(source)
			if err != nil {
				return err
			}
			maps.Copy(files, entries)
		}

		mode := cmp.Or(v.Secret, v.ConfigMap, &reference{DefaultMode: v.Projected.DefaultMode}).DefaultMode
		temp := filepath.Join(dir, ".new")
		for name, text := range files {
			err := errors.Join(
				os.MkdirAll(filepath.Dir(filepath.Join(dir, name)), 0o755),
				os.WriteFile(temp, []byte(text), mode),
				os.Chown(temp, 0, p.Spec.SecurityContext.FSGroup),
				os.Rename(temp, filepath.Join(dir, name)))
			if err != nil {
				return err
			}
		}
	}
	return nil
}

// environment returns the variables of deploy/Containerfile and of a container.
func (p *pod) environment(c container) (map[string]string, error) {
	env := map[string]string{"PATH": "/usr/local/bin", "KVD_DATA_DIR": "/var/lib/kvd", "HOME": "/", "HOSTNAME": p.Metadata.Name}
	maps.Copy(env, map[string]string{"KUBERNETES_SERVICE_HOST": bridgeIP, "KUBERNETES_SERVICE_PORT": "6443"})
	for _, from := range c.EnvFrom {
		entries, err := p.read(fileSource{from.SecretRef, from.ConfigMapRef})
		if err != nil {
			return nil, err
		}
		maps.Copy(env, entries)
	}

	fields := map[string]string{"metadata.name": p.Metadata.Name, "metadata.namespace": p.Metadata.Namespace, "spec.nodeName": p.host()}
	for _, variable := range c.Env {
		from := variable.ValueFrom
		entries, err := p.read(fileSource{from.SecretKeyRef, from.ConfigMapKeyRef})
		if err != nil {
			return nil, err
		}
		if entries == nil {
			env[variable.Name] = expand(variable.Value, env) + fields[from.FieldRef.FieldPath]
		}
		for _, value := range entries {
			env[variable.Name] = value
		}
	}
	return env, nil
}

var variableReference = regexp.MustCompile(`\$\(\w+\)`)

func expand(text string, env map[string]string) string {
	return variableReference.ReplaceAllStringFunc(text, func(match string) string {
		if value, ok := env[match[2:len(match)-1]]; ok {
			return value
		}
		return match
	})
}
