// Replaces the methods of single objects. A method gets one wrapper, in which each feature has a layer. The newest layer runs first.

type Method = (...args: any[]) => any;

/** Builds a layer from the rest of the method. */
type Layer<Target, Name extends keyof Target> = (
  next: NonNullable<Target[Name]>,
) => NonNullable<Target[Name]>;

interface Layers {
  target: object;
  wrapper: Method;
  outermost: Method;
}

const LAYERS = Symbol("layers");

/** Adds a layer to a method, if the object has that method. */
export function wrap<Target extends object, Name extends keyof Target>(
  target: Target,
  name: Name,
  layer: Layer<Target, Name>,
): void {
  const layers = layersOf(target, name);
  if (layers) {
    layers.outermost = (layer as Method)(layers.outermost);
  }
}

/** Like `wrap`, for one call. The layer is removed before it runs. */
export function wrapNextCall<Target extends object, Name extends keyof Target>(
  target: Target,
  name: Name,
  layer: Layer<Target, Name>,
): void {
  const before = target[name];
  const layers = layersOf(target, name);
  if (!layers) {
    return;
  }
  const next = layers.outermost;
  let current: Method = (layer as Method)(next);
  const once: Method = (...args) => {
    const method = current;
    current = next;
    // Beneath a later layer or wrapper, it stays and passes calls on.
    if (layers.outermost === once && target[name] === layers.wrapper) {
      layers.outermost = next;
      target[name] = before;
    }
    return method(...args);
  };
  layers.outermost = once;
}

function layersOf(target: any, name: PropertyKey): Layers | undefined {
  const method = target[name];
  if (typeof method !== "function") {
    return undefined;
  }
  const known: Layers | undefined = method[LAYERS];
  // The application may have replaced the wrapper, and copied its properties. Its function need not call the earlier layers.
  if (known?.wrapper === method && known?.target === target) {
    return known;
  }
  const wrapper = (...args: unknown[]): unknown => layers.outermost(...args);
  const layers: Layers = { target, wrapper, outermost: method.bind(target) };
  wrapper[LAYERS] = layers;
  target[name] = wrapper;
  return layers;
}
