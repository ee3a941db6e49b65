# shellcheck shell=bash
# A cluster, and a repository with a plugin.

start_cluster --members 1 --nodes 2

# Stands in for decK, and creates the page's route.
deck() {
    curl -fsS -o /dev/null -X PUT "$ADMIN/services/shop" -d "url=$ADMIN/status"
    curl -fsS -o /dev/null -X PUT "$ADMIN/services/shop/routes/cart" -d paths=/cart
}
export -f deck
export ADMIN

# As in a job, kctl has an address and an operator's token, but no context.
KCTL_SERVER=$(jq -r '.members[0].grpc' "$DEV/plan.json")
KCTL_TOKEN=$(kctl auth token create --role operator --name ci --ttl 2160h -o json | jq -r .token)
export KCTL_SERVER KCTL_TOKEN
unset KCTL_CONFIG

git config --global user.name Reader
git config --global user.email reader@example.com
git init gateway
cd gateway || exit
kctl plugin new hello
